"""What `test_go_pubsub.py` shares with other tests."""

from collections.abc import Callable

import trio


async def until(is_true: Callable[[], bool]) -> None:
    while not is_true():  # noqa: ASYNC110 - another process does it
        await trio.sleep(0.01)
