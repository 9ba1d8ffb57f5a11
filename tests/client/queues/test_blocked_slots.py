"""A worker whose thread outlives its job asks for no other job, and asks again when the thread has ended."""

import trio

from dep2p import RequestTimeoutError
from dep2p.testing import MemoryRealm, run_seeded


def test_a_worker_asks_again_although_the_answer_to_its_empty_window_was_lost(monkeypatch):
    begun, lost = [], []

    async def main():
        is_done = trio.Event()

        async def handle(message):
            begun.append(message.body)
            if message.body == b"short":
                is_done.set()
                return
            with trio.CancelScope(shield=True):  # as a thread does, past the time limit
                await trio.sleep(75)

        async with MemoryRealm().client(drain_timeout_s=0) as client:
            jobs = await client.queues.of("test").create("jobs", {"msg_timeout_s": 30, "msg_timeout_max_s": 60})
            async with jobs.consumer("c", handle, concurrency=1, drain_timeout_s=0) as consumer:
                transport = consumer._calls.transport
                call = transport.call

                async def losing(method, path, body=None, **options):
                    answer = await call(method, path, body, **options)
                    if path.endswith("/results") and body.get("max_in_flight") == 0 and not lost:
                        lost.append(body)
                        await trio.sleep(30)
                        raise RequestTimeoutError("no answer")
                    return answer

                monkeypatch.setattr(transport, "call", losing)
                await jobs.publish(b"long")
                await jobs.publish(b"short")
                with trio.fail_after(300):
                    await is_done.wait()

    run_seeded(main)
    assert lost and begun == [b"long", b"short"]
