"""What `test_exclusive.py` shares with other tests."""

from collections import defaultdict
from collections.abc import Callable

import trio
import trio.testing

from dep2p.node.queues.consumer import Messages, QueueMessage
from dep2p.node.queues.ordered_consumer import ExclusiveConsumer
from dep2p.node.queues.public.queues import Queues
from dep2p.protocols.queues.attributes import Attributes, encode_attributes
from dep2p.protocols.queues.wire.frames import WireMessage


class Seen:
    """The messages that handlers have seen, in their order, by key."""

    def __init__(self) -> None:
        self.numbers: defaultdict[str, list[int]] = defaultdict(list)
        self.by: defaultdict[str, list[str]] = defaultdict(list)
        self.count = 0
        self._changed = trio.Event()

    def add(self, message: QueueMessage, by: str = "") -> None:
        self.numbers[message.key].append(int(message.body))
        self.by[message.key].append(by)
        self.count += 1
        self._changed.set()
        self._changed = trio.Event()

    async def until(self, count: int) -> None:
        with trio.fail_after(600):
            while self.count < count:
                await self._changed.wait()


async def put(queues: Queues, keys: int, first: int, last: int, name: str = "jobs") -> None:
    """Numbers of each key, in their order."""
    for number in range(first, last + 1):
        await queues.publish_batch(
            name,
            [WireMessage(encode_attributes(Attributes(f"k{key}")), b"%d" % number) for key in range(keys)],
            None,
        )


async def consume_all(
    queues: Queues,
    seen: Seen,
    name: str,
    *,
    started: trio.Event | None = None,
    ending: trio.Event | None = None,
    work_s: float = 0.0,
) -> None:
    """Until ``ending``, then in good order."""
    async with queues.consume("jobs", "c", exclusive=True, max_in_flight=64) as messages:
        if started is not None:
            await until_held(messages)
            started.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_handle_all, messages, seen, name, work_s)
            if ending is None:
                await trio.sleep_forever()
            else:
                await ending.wait()
            nursery.cancel_scope.cancel()


async def _handle_all(messages: Messages, seen: Seen, name: str, work_s: float) -> None:
    async for message in messages:
        with message.scope() as scope:
            await trio.sleep(work_s)
        if not scope.cancelled_caught:
            seen.add(message, name)
            await message.finish()


def exclusive(messages: Messages) -> ExclusiveConsumer:
    consumer = messages.consumer
    assert isinstance(consumer, ExclusiveConsumer)
    return consumer


async def until_held(messages: Messages, count: int = 1) -> None:
    await until(lambda: len(exclusive(messages).partitions()) >= count)


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(600):
        while not condition():  # noqa: ASYNC110  (of states that nobody tells)
            await trio.sleep(0.01)


def in_order(seen: Seen, keys: int, last: int) -> None:
    expected = list(range(1, last + 1))
    assert {f"k{key}": seen.numbers[f"k{key}"] for key in range(keys)} == {f"k{key}": expected for key in range(keys)}
