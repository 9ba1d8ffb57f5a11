"""What `test_large_positions.py` shares with other tests."""

from tests.node.history.capture.capture_setup import all_of, reliably, take


async def read_slowly(author, messages, bodies, pause_s=1):
    for body in bodies:
        await reliably(author, [body])
        assert await take(messages, 1) == [body]
        assert await all_of(messages, pause_s) == []
