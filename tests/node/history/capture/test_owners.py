"""Only its owner moves the position of a durable name."""

import hashlib
import socket
from types import SimpleNamespace

import msgspec
import pytest
import trio

from dep2p import MemberTerms, Realm, Role
from dep2p.client import Client
from dep2p.errors import QueueFullError
from dep2p.node.history.capture.positions import saved_positions
from dep2p.protocols.capture.wire import SavedPosition, encode
from dep2p.protocols.queues.options import OptionsInForce
from dep2p.testing import MemoryNetwork
from tests.cli.real_daemons_setup import Person
from tests.node.history.capture.capture_setup import all_of, fleet, isolate, numbered, reliably
from tests.node.realm.rights.certificates import certify


async def read(node, name="archive"):
    async with node.subscribe("sensors.>", durable=name) as messages:
        return await all_of(messages, 5)


@pytest.mark.parametrize("archive_rights", ["subscribe", "subscribe queue-administer"])
@pytest.mark.parametrize("is_reader_first", [True, False])
async def test_a_reader_does_not_move_the_position_of_another(autojump_clock, archive_rights, is_reader_first):
    async with fleet() as (keeper, archive, kiosk):
        certify(kiosk, "subscribe", at=[keeper])
        certify(archive, archive_rights, at=[keeper])
        for bodies in (numbered(0, 2), numbered(2, 5)):
            await reliably(keeper, bodies)
            for node in (kiosk, archive) if is_reader_first else (archive, kiosk):
                assert await read(node) == bodies


async def test_a_reader_does_not_end_the_subscription_of_another(autojump_clock):
    async with fleet() as (keeper, archive, kiosk), archive.subscribe("sensors.>", durable="archive") as messages:
        certify(kiosk, "subscribe", at=[keeper])
        await reliably(keeper, [b"0"])
        assert await read(kiosk) == [b"0"]
        await reliably(keeper, [b"1"])
        assert await all_of(messages) == [b"0", b"1"]


async def test_a_capturing_member_that_never_saw_the_owner_is_no_way_in(autojump_clock):
    network = MemoryNetwork()
    async with fleet(4, 2, network=network) as (first, second, archive, kiosk):
        certify(kiosk, "subscribe", at=[first, second])
        isolate(network, archive, [second])
        await reliably(first, [b"0"])
        assert await read(archive) == [b"0"]
        await reliably(first, [b"1"])
        assert await read(kiosk) == [b"0", b"1"]
        network.heal()
        await trio.sleep(60)
        assert await read(archive) == [b"1"]


async def test_members_that_may_not_administer_the_queue_have_their_own_names(autojump_clock):
    async with fleet() as (keeper, ann, bob):
        await keeper.queues.of().create("readings", {"capture": "sensors.>"}, access={"administer": "owner"})
        await reliably(keeper, [b"0"])
        assert [await read(node) for node in (keeper, ann, bob, ann)] == [[b"0"], [b"0"], [b"0"], []]


async def test_a_position_follows_its_member_through_changes_of_rights(autojump_clock):
    async with fleet(2) as (keeper, archive):
        for number, rights in enumerate(["subscribe", "subscribe queue-administer"] * 2):
            certify(archive, rights, at=[keeper])
            await reliably(keeper, [b"%d" % number])
            assert await read(archive) == [b"%d" % number]


@pytest.mark.parametrize(("other_name", "collides"), [("archive", True), ("other", False)])
async def test_a_name_that_becomes_shared_with_its_other_user_is_reported(autojump_clock, other_name, collides):
    async with fleet() as (keeper, archive, kiosk):
        certify(kiosk, "subscribe", at=[keeper])
        await reliably(keeper, [b"0"])
        assert [await read(kiosk), await read(archive, other_name), await read(kiosk)] == [[b"0"], [b"0"], []]
        await read(keeper, other_name)  # administrators share their names on purpose
        assert "captures_names_collided" not in keeper.counters()
        certify(kiosk, "subscribe queue-administer", at=[keeper])
        await read(kiosk)
        assert ("captures_names_collided" in keeper.counters()) == collides


async def test_a_replacement_continues_from_the_position_of_the_old_device(autojump_clock):
    async with fleet() as (keeper, old, new):
        await keeper.governance().rotate()
        await keeper.governance().admit(old.peer_id, MemberTerms(role=Role.READER, name="pi"))
        await trio.sleep(5)
        await keeper.publish("sensors.a", b"0")
        assert await read(old) == [b"0"]
        await keeper.publish("sensors.a", b"1")
        await keeper.governance().remove("pi")
        await keeper.governance().admit(new.peer_id, MemberTerms(role=Role.READER, name="pi"))
        await trio.sleep(5)
        assert await read(new) == [b"1"]


async def test_everyone_starts_from_a_position_of_release_0_3_and_no_reader_moves_it(autojump_clock):
    async with fleet() as (keeper, archive, kiosk):
        await reliably(keeper, [b"0"])
        assert await read(archive) == [b"0"]
        (queue,) = keeper.queue_store.engine.registry.capturing
        key = "durable-" + hashlib.sha256(b"7 archivesensors.>").hexdigest()[:32]
        queue.set_note(key, msgspec.msgpack.encode(msgspec.msgpack.decode(queue.notes[key])[:2]))
        certify(kiosk, "subscribe", at=[keeper])
        await reliably(keeper, [b"1"])
        assert [await read(node) for node in (kiosk, kiosk, archive, archive)] == [[b"1"], [], [b"1"], []]


@pytest.mark.real
async def test_each_token_of_a_daemon_has_its_own_names(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        addr = f"127.0.0.1:{probe.getsockname()[1]}"

    async def next_body(token):
        async with (
            Client.open(tcp=addr, token=token) as client,
            client.subscribe("sensors.>", durable="archive") as messages,
        ):
            return (await anext(messages)).body

    with Person(tmp_path, "ann") as ann:
        ann.environment["DEP2P_CONTROL_TCP"] = addr
        ann.start()
        async with Client.open(data_dir=tmp_path / "ann") as owner:
            await owner.join_realm(Realm.generate("team"))
            await owner.queues.of().create("readings", {"capture": "sensors.>"})
            for body in numbered(0, 3):
                await owner.publish("sensors.a", body)
            one, two = [(await owner.admin.create_token(name, ["subscribe"])).secret for name in ("one", "two")]
        assert [await next_body(token) for token in (one, two, one, two)] == [b"0", b"0", b"1", b"1"]


async def test_a_reader_does_not_use_up_the_names_of_others(autojump_clock, monkeypatch, caplog):
    monkeypatch.setattr(saved_positions, "NAMES_MAX", 2)
    async with fleet() as (keeper, archive, kiosk):
        certify(kiosk, "subscribe", at=[keeper])
        await reliably(keeper, [b"0"])
        assert [await read(kiosk, name) for name in ("a", "b")] == [[b"0"]] * 2
        assert [await read(kiosk, "c") for _ in range(2)] == [[b"0"]] * 2
        assert "2 durable names and 64 MiB of their positions for one owner" in caplog.text
        assert await read(kiosk, "a") == []
        assert [await read(archive, "c") for _ in range(2)] == [[b"0"], []]


def test_names_of_0_3_0_and_invented_tokens_change_no_owner_s_limit(monkeypatch):
    monkeypatch.setattr(saved_positions, "NAMES_MAX", 2)
    saved = SavedPosition(1, 1, b"")
    notes = {saved_positions._key(name, "t", "", ""): encode([1, saved]) for name in "ab"}
    queue = SimpleNamespace(name="q", notes=notes, set_note=notes.__setitem__, options=OptionsInForce())

    def save(owner, name, token=""):  # each call counts the stored notes anew, as a restart does
        request = SimpleNamespace(durable=name, topic="t", token=token, saved=saved)
        saved_positions.SavedPositions(queue, 1 << 20).put(owner, request, 2)

    reader, administrator = saved_positions.PositionOwner("r", False), saved_positions.PositionOwner("a", True)
    for name in "ab":
        save(reader, name)
        save(administrator, name, "kiosk")
    for owner, token in ((reader, "invented"), (administrator, "kiosk")):
        with pytest.raises(QueueFullError, match="for one owner"):
            save(owner, "c", token)
    save(administrator, "c")
    assert len(notes) == 7
