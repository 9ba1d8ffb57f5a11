"""State follows the store: a change that ends with an error is not made, and one that ends well outlives a crash."""

import copy
from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from dep2p.errors import StoreError, StoreFullError, StoreUnknownError
from dep2p.node.queues.access import Access, Rights
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.queues.records import StoreBatch
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from tests.node.queues.broker.engine_setup import PersistentMemoryStore, messages
from tests.node.queues.nodes import queue_sides, running_engine

_CHANGES: dict[str, Callable[[QueueEngine], Awaitable[object]]] = {
    "create": lambda engine: engine.create_queue("", "new", access=Access(consume="owner")),
    "access": lambda engine: engine.create_queue("", "jobs", access=Access(consume="owner")),
    "delete": lambda engine: engine.delete_queue("", "jobs"),
    "create channel": lambda engine: engine.create_channel("", "jobs", "new"),
    "subscribe": lambda engine: engine.subscribe("", "jobs", "new"),
    "delete channel": lambda engine: engine.delete_channel("", "jobs", "a"),
    "pause": lambda engine: engine.pause("", "jobs"),
    "resume": lambda engine: engine.resume("", "jobs", "b"),
    "empty": lambda engine: engine.empty("", "jobs"),
    "empty channel": lambda engine: engine.empty("", "jobs", "b"),
    "expand": lambda engine: engine.expand("", "jobs", 3),
    "seek": lambda engine: engine.change("", "jobs", lambda changes: changes.seek("a", {})),
    "delete dead letters": lambda engine: engine.dead_letters.delete("", "jobs", "a", None),
}
each_change = pytest.mark.parametrize("change", _CHANGES)


async def _prepare(engine: QueueEngine) -> None:
    await engine.create_queue("", "jobs")
    await engine.create_channel("", "jobs", "a")
    await engine.create_channel("", "jobs", "b")
    await engine.pause("", "jobs", "b")
    await engine.publish("", "jobs", messages(b"bad", b"1", b"2"))
    async with await engine.subscribe("", "jobs", "a") as consumer:
        [bad] = await consumer.receive()
        await consumer.confirm([DeliveryResult(Settle.REJECT, bad.partition, bad.seq)])
    await trio.sleep(10)


async def _state(engine: QueueEngine, rights: Rights) -> list[object]:
    found: list[object] = []
    for name in engine.queue_names(""):
        info = await engine.inspector.info("", name, rights.of("", name).as_reply())
        channels = sorted((each.name, each.ready, each.dead, each.is_paused) for each in info.channels)
        found.append((name, info.messages, info.is_paused, info.options, info.access, channels))
    return found


async def _state_after_a_crash(store: PersistentMemoryStore) -> list[object]:
    left, rights = copy.copy(store), Rights(Access(), "members")
    left.on_wait = lambda: None
    left.trouble = lambda _batch: None
    async with running_engine(copy.deepcopy(left), rights=rights) as engine:
        return await _state(engine, rights)


def _fail(store: PersistentMemoryStore, error: Exception, *, after: int = 0) -> None:
    passed: list[StoreBatch] = []

    def trouble(batch: StoreBatch) -> None:
        if len(passed) >= after:
            raise error
        passed.append(batch)

    store.trouble = trouble


@each_change
async def test_a_refused_change_is_never_made_and_an_answered_one_is_whole_in_one_commit(
    autojump_clock: trio.testing.MockClock, change: str
) -> None:
    store, rights = PersistentMemoryStore(), Rights(Access(), "members")
    async with running_engine(store, rights=rights) as engine:
        await _prepare(engine)
        before = await _state(engine, rights)
        _fail(store, StoreFullError("no room"))
        with pytest.raises(StoreFullError):
            await _CHANGES[change](engine)
        assert await _state(engine, rights) == before
        store.trouble = lambda _batch: None
        await trio.sleep(10)
        assert await _state(engine, rights) == await _state_after_a_crash(store) == before
        _fail(store, StoreFullError("no room"), after=1)
        await _CHANGES[change](engine)
        await trio.sleep(10)
        assert await _state(engine, rights) == await _state_after_a_crash(store) != before


@each_change
async def test_a_change_in_doubt_says_so_and_shows_when_the_store_has_it(
    autojump_clock: trio.testing.MockClock, change: str
) -> None:
    store, rights = PersistentMemoryStore(), Rights(Access(), "members")
    async with running_engine(store, rights=rights) as engine:
        await _prepare(engine)
        before = await _state(engine, rights)
        _fail(store, StoreUnknownError("the server went away"))
        with pytest.raises(StoreUnknownError):
            await _CHANGES[change](engine)
        assert await _state(engine, rights) == before
        store.trouble = lambda _batch: None
        await trio.sleep(10)
        assert await _state(engine, rights) == await _state_after_a_crash(store) != before


async def test_a_controller_whose_store_refuses_makes_and_expands_nothing(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_batch: StoreBatch) -> None:
        raise StoreFullError("no room")

    async with queue_sides(2) as [controller, other]:
        await controller.queues.create("jobs", nodes=[other.peer])
        with monkeypatch.context() as patch:
            patch.setattr(controller.engine.store, "commit", refuse)
            with pytest.raises(StoreError):
                await controller.queues.create("new", nodes=[other.peer])
            with pytest.raises(StoreError):
                await controller.queues.expand("jobs", 2)
        await trio.sleep(30)
        assert [each.name for each in await controller.queues.listing()] == ["jobs"]
        assert len(await other.queues.listing()) == 1
