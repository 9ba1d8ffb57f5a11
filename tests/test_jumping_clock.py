"""Virtual time does not depend on how long a thread takes."""

import time

import pytest
import trio

from dep2p.storage.writer_thread import WriterThread


def _work_and_call_back(token):
    time.sleep(0.02)
    trio.from_thread.run_sync(trio.current_time, trio_token=token)
    time.sleep(0.02)


@pytest.mark.threads
@pytest.mark.parametrize("kind", ["worker", "writer"])
async def test_no_timeout_passes_while_a_thread_works(autojump_clock, kind):
    writer, token = WriterThread("test"), trio.lowlevel.current_trio_token()
    run = trio.to_thread.run_sync if kind == "worker" else writer.run
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep, 10)
        nursery.start_soon(trio.to_thread.run_sync, time.sleep, 0.01)
        await run(lambda: _work_and_call_back(token))
        assert trio.current_time() == 0
    writer.close()
