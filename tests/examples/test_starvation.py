"""The tests of the examples fail for a handler that blocks, and not for a busy machine."""

import pytest

from tests.examples import programs
from tests.examples.starvation import is_explained

BLOCKING = """
import asyncio, time
from dep2p import Realm
from dep2p.client import Client
from dep2p.host import loop_watch

loop_watch.WINDOW_S = 0  # a warning about a slow start must not silence the next one

async def main():
    async with Client.embedded(Realm.generate("team"), listen=["/ip4/127.0.0.1/tcp/0"]) as client:
        @client.on_request("work")
        async def work(request):
            time.sleep(2)
            return b""

        await client.handlers_ready()
        while True:
            await asyncio.sleep(1)
            await client.request(await client.peer_id(), "work", b"")

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("waits_s", "is_the_machine"),
    [((0, 0, 1.8), True), ((0, 0, 0), False), ((0, 0, 1), False), ((0, 5, 5), False)],
    ids=["starved", "asleep", "computing on half a core", "starved earlier"],
)
def test_only_the_wait_for_a_core_excuses_a_delay(waits_s, is_the_machine):
    assert is_explained(2, list(zip((0, 7, 10), waits_s, strict=True))) == is_the_machine


@pytest.mark.real
def test_a_handler_that_blocks_is_unexpected(tmp_path, monkeypatch):
    (tmp_path / "blocking.py").write_text(BLOCKING)
    monkeypatch.setattr(programs, "EXAMPLES", tmp_path)
    program = programs.Program(None, "blocking")
    try:
        programs.wait_for("the warning", lambda: programs.unexpected(program.errors))
    finally:
        program.end()
    assert "the event loop was blocked" in "".join(programs.unexpected(program.errors))
