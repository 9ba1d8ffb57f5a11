"""rights: operations for each second of processor time, with rights by pattern and sealed, against an open realm.

Both ends run in this process, over TCP on loopback. Processor time changes less with other load than a rate does.
"""

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

import trio

from bench.harness.compare import Run
from bench.harness.report import Result, Sample
from dep2p import InviteTerms, Limits, MemberTerms, Node, Notification, Realm, Request, RightSet, SealedNames, Topic

_NAME: Final = "bench.cost"
_RIGHTS: Final = RightSet.parse("request:bench.* publish:bench.* subscribe:bench.*")
_LIMITS: Final = Limits(pubsub_publish_per_s=0.0)
_SMALL, _KIB = bytes(100), bytes(1_024)
_BURST: Final = 256
_TURNS_PER_ROUND_S: Final = 20
"""The sides take many short turns, so that a change of the machine's load meets all of them."""
_NOTIFY_TURNS: Final = 10
"""The factor of turns for notifies, whose bursts are that much shorter."""


class _Ends:
    """A sender and a receiver. Each operation sends one burst, and returns when all of it has arrived."""

    def __init__(self, sender: Node, receiver: Node, topic: Topic) -> None:
        self._sender, self._peer, self._topic = sender, receiver.peer_id, topic
        self._left, self._arrived = 0, trio.Event()
        receiver.on_request(_NAME)(self._echo)
        receiver.on_notify(_NAME)(self._on_notify)

    async def _echo(self, request: Request) -> bytes:
        return request.body

    async def _on_notify(self, _notification: Notification) -> None:
        self.count()

    def count(self) -> None:
        self._left -= 1
        if not self._left:
            self._arrived.set()

    async def request(self) -> None:
        for _ in range(_BURST):
            await self._sender.request(self._peer, _NAME, _SMALL)

    async def notify(self) -> None:
        self._left, self._arrived = _BURST, trio.Event()
        for _ in range(_BURST):
            await self._sender.notify(self._peer, _NAME, _SMALL)
        await self._arrived.wait()

    async def publish(self) -> None:
        self._left, self._arrived = _BURST, trio.Event()
        for _ in range(_BURST):
            await self._topic.publish(_KIB)
        await self._arrived.wait()


@asynccontextmanager
async def _open_ends(*, has_rights: bool, sealed: SealedNames | None = None) -> AsyncGenerator[_Ends]:
    realm = Realm.generate("bench")
    async with AsyncExitStack() as stack:
        receiver = await stack.enter_async_context(Node.open(realm, limits=_LIMITS))
        if has_rights:
            invite = await receiver.governance().invite(InviteTerms(member=MemberTerms(rights=_RIGHTS)))
            realm = Realm.from_invite(invite).realm
        messages = await stack.enter_async_context(receiver.subscribe(_NAME))
        sender = await stack.enter_async_context(Node.open(realm, limits=_LIMITS, sealed=sealed))
        await sender.connect(receiver.listen_addrs()[0])
        topic = await sender.join(_NAME)
        with trio.fail_after(60):
            while not topic.mesh():  # noqa: ASYNC110  (a mesh has no event)
                await trio.sleep(0.05)
        ends = _Ends(sender, receiver, topic)

        async def read() -> None:
            async for _ in messages:
                ends.count()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            yield ends
            nursery.cancel_scope.cancel()


async def _compare(
    run: Run, name: str, ours: Callable[[], Awaitable[None]], theirs: Callable[[], Awaitable[None]], target: float
) -> Result:
    samples: tuple[list[Sample], list[Sample]] = ([], [])
    turns = max(1, round(run.effort.seconds * _TURNS_PER_ROUND_S)) * (_NOTIFY_TURNS if name == "notify" else 1)
    for _ in range(run.effort.rounds):
        spent_s = [0.0, 0.0]
        for turn in range(turns):
            for side in (turn % 2, 1 - turn % 2):  # the first one pays for what the turn before has left
                before_s = time.process_time()
                await (ours, theirs)[side]()
                spent_s[side] += time.process_time() - before_s
        for side, found in enumerate(samples):
            each_s = spent_s[side] / (turns * _BURST)
            found.append(Sample(1 / each_s, cpu_us=each_s * 1e6))
    return Result(f"rights/{name}", "1/s", "an open realm", *samples, target=target)


async def rights(run: Run) -> list[Result]:
    """rights/request, rights/notify, rights/pubsub and rights/sealed."""
    async with (
        _open_ends(has_rights=False) as plain,
        _open_ends(has_rights=True) as checked,
        _open_ends(has_rights=True, sealed=SealedNames(topics=["bench.>"])) as sealed,
    ):
        return [
            await _compare(run, "request", checked.request, plain.request, 0.97),
            await _compare(run, "notify", checked.notify, plain.notify, 0.97),
            await _compare(run, "pubsub", checked.publish, plain.publish, 0.97),
            await _compare(run, "sealed", sealed.publish, plain.publish, 0.8),
        ]
