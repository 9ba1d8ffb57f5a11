"""A large position travels, and is written, as what has changed."""

from random import Random
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from dep2p.errors import HandlerError, ProtocolError
from dep2p.node.history.capture.positions.stored_positions import StoredPositions
from dep2p.node.history.capture.service import Captures
from dep2p.protocols.capture.differences import applied, difference
from dep2p.protocols.capture.position import Position
from dep2p.protocols.capture.wire import FetchPositions, Save, SaveDifference, encode
from dep2p.protocols.queues.queue import Queue
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import all_of, fleet, isolate, numbered
from tests.node.history.capture.hubs import hubs_and_app, publish
from tests.node.history.capture.large_positions_setup import read_slowly

RANDOM = Random(1)
DEVICES = {RANDOM.randbytes(38): (RANDOM.getrandbits(60), 1, True, 0) for _ in range(500)}
WHOLE_BYTES = 25_000


@pytest.fixture
def asked(monkeypatch):
    """Give each position 500 quiet devices. Return the answered requests, each with its bytes and its reply's."""
    for_saving, ask, found = Position.for_saving, Captures.ask, []

    async def noted_ask(captures, source, request, reply):
        answer = await ask(captures, source, request, reply)
        found.append((request, len(encode(request)) + len(encode(answer))))
        return answer

    monkeypatch.setattr(Position, "for_saving", lambda each: replace(for_saving(each), marks=DEVICES | each.marks))
    monkeypatch.setattr(Captures, "ask", noted_ask)
    return found


def sizes(asked, kind):
    return [size for request, size in asked if isinstance(request, kind)]


def queue_of(node):
    (queue,) = node.services().captures._running
    return queue


async def read(node, pattern="sensors.>"):
    async with node.subscribe(pattern, durable="database") as messages:
        return await all_of(messages, 5)


async def test_a_reading_uploads_and_writes_only_what_has_changed(autojump_clock, asked, monkeypatch):
    set_note, written = Queue.set_note, []

    def noted(queue, name, raw):
        written.append(len(raw or b""))
        set_note(queue, name, raw)

    async with fleet(2) as (hub, server):
        async with server.subscribe("sensors.>", durable="database") as messages:
            await read_slowly(hub, messages, [b"first"])
            monkeypatch.setattr(Queue, "set_note", noted)
            await read_slowly(hub, messages, numbered(0, 20))
        first, *later = sizes(asked, Save)
        assert first > WHOLE_BYTES and len(later) >= 20 and max(later) < 600
        assert 0 < sum(written) < WHOLE_BYTES
        assert await read(server) == []


@pytest.mark.parametrize("is_reached", [False, True])
async def test_repair_carries_only_what_has_changed(autojump_clock, asked, monkeypatch, is_reached):
    """The second copy gets the position by repair alone, or also from the reader, but late."""
    network, ask = MemoryNetwork(), Captures.ask

    async def slow_ask(captures, source, request, reply):
        if isinstance(request, Save) and source.peer == second.peer_id:
            await trio.sleep(1.9) if is_reached else await trio.sleep_forever()
        return await ask(captures, source, request, reply)

    async with fleet(3, 2, network=network) as (first, second, server):
        monkeypatch.setattr(Captures, "ask", slow_ask)
        async with server.subscribe("sensors.>", durable="database") as messages:
            await read_slowly(first, messages, numbered(0, 10))
            asked.clear()
            await read_slowly(first, messages, numbered(10, 40))
        await trio.sleep(15)
        assert len(sizes(asked, FetchPositions)) >= 3 and max(sizes(asked, FetchPositions)) < 800
        isolate(network, first, [second, server])
        assert await read(server) == []


async def test_a_copy_that_refuses_differences_gets_whole_positions(autojump_clock, asked, monkeypatch):
    perform, refused = Captures._perform, []

    async def refusing(captures, peer, request):
        if isinstance(request, SaveDifference):
            refused.append(request)
            raise HandlerError("a request for history is malformed")
        return await perform(captures, peer, request)

    monkeypatch.setattr(Captures, "_perform", refusing)
    async with fleet(2) as (hub, server):
        async with server.subscribe("sensors.>", durable="database") as messages:
            await read_slowly(hub, messages, numbered(0, 3))
        assert refused
        assert await read(server) == []


async def test_a_clean_stop_leaves_whole_positions_for_the_previous_release(autojump_clock, asked, tmp_path):
    async with hubs_and_app(tmp_path, 1) as (hubs, app, hub):
        async with app.subscribe("shop.>", durable="database") as messages:
            for number in range(3):
                await publish(app, [number])
                assert await all_of(messages, 1) == [b"%d" % number]
        assert any(name.startswith("changed-") for name in queue_of(hub).notes)
        await hubs.stop(hub)
        hub = await hubs.start(hub)
        assert not any(name.startswith("changed-") for name in queue_of(hub).notes)
        assert await read(app, "shop.>") == []


async def test_a_deleted_capture_leaves_no_position_in_the_store(autojump_clock, asked):
    async with fleet(1) as (hub,):
        async with hub.subscribe("sensors.>", durable="database") as messages:
            await read_slowly(hub, messages, numbered(0, 3))
        queue, engine = queue_of(hub), hub.queue_store.engine
        assert any(name.startswith("changed-") for name in queue.notes)
        await hub.queues.of().delete(queue.name)
        await trio.sleep(5)
        assert not [key for key in await engine.call(engine.store.load) if key.startswith(queue.note_key(""))]


def notes_in(notes):
    def set_note(name, raw):
        notes.pop(name) if raw is None else notes.update({name: raw})

    return SimpleNamespace(notes=notes, set_note=set_note)


def test_after_a_crash_each_position_is_the_last_one_and_bases_are_seldom_written():
    random, notes, bases = Random(2), {}, set()
    stored, raw = StoredPositions(notes_in(notes)), bytearray(random.randbytes(20_000))
    for _ in range(200):
        at = random.randrange(len(raw))
        raw[at : at + 8] = random.randbytes(8)
        stored.set("durable-a", bytes(raw))
        assert StoredPositions(notes_in(dict(notes))).get("durable-a") == raw
        bases.add(notes["durable-a"])
    assert 1 < len(bases) < 10 and stored.note_count == 1
    stored.set("durable-a", None)
    assert notes == {}


@pytest.mark.parametrize("rewritten", [{"durable-a": b"1" + bytes(2_000)}, {}])
def test_a_difference_is_dropped_once_the_previous_release_has_changed_its_base(rewritten):
    notes = {"changed-durable-a": difference(b"0" + bytes(2_000), b"2" + bytes(2_000)), **rewritten}
    assert StoredPositions(notes_in(notes)).get("durable-a") == rewritten.get("durable-a", b"")
    assert notes == rewritten


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        (difference(b"other", b"new"), "does not have"),
        (difference(b"base", bytes(101)), "more than 100 bytes"),
        (difference(b"base", b"new")[:-1], "malformed"),
        (difference(b"base", b"new")[:4], "malformed"),
    ],
    ids=["base", "size", "cut", "empty"],
)
def test_a_difference_that_does_not_fit_is_refused(changes, cause):
    with pytest.raises(ProtocolError, match=cause):
        applied(b"base", changes, 100)
