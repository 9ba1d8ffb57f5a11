"""A damaged store delivers nothing wrong, and what it loses is reported and counted."""

import contextlib
import enum
import os
import shutil
import sqlite3
from pathlib import Path
from random import Random

import pytest

from dep2p.calls.credentials import Realm
from dep2p.control.losses import DataLoss
from dep2p.errors import StoreError
from dep2p.node.node import Node
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.storage.delivery_store import DeliveryBatch, InboxRow, OutboxRow, SendWindowRow, SqliteDeliveryStore
from dep2p.storage.losses import LossRecord
from dep2p.storage.sqlite.integrity import files_of
from dep2p.testing import MemoryNetwork
from tests.storage.losses_setup import BODIES, Outbox, Queues, harmed, killed, reopened

FLIPS = int(os.environ.get("DEP2P_TEST_FLIPS", "40"))
either_store = pytest.mark.parametrize("kind", [Queues, Outbox])


@either_store
def test_a_kill_is_no_loss(kind, tmp_path: Path) -> None:
    assert reopened(kind, killed(kind, tmp_path)) == (BODIES, [])


@either_store
def test_a_missing_log_is_reported_once_with_its_messages(kind, tmp_path: Path) -> None:
    path, log, _tally = files_of(killed(kind, tmp_path))
    log.unlink()
    bodies, (loss,) = reopened(kind, path)
    assert (bodies, loss.count, loss.place) == (BODIES[:3], 5, str(path))
    assert "log is missing" in loss.text
    assert reopened(kind, path) == (BODIES[:3], [])


@either_store
def test_a_file_that_was_copied_alone_knows_that_it_is_incomplete(kind, tmp_path: Path) -> None:
    shutil.copy(killed(kind, tmp_path), tmp_path / "copy")
    _bodies, (loss,) = reopened(kind, tmp_path / "copy")
    assert "an unknown number" in loss.text


@either_store
def test_a_copy_that_the_store_made_is_complete(kind, tmp_path: Path) -> None:
    opened = kind(killed(kind, tmp_path), [])
    opened.store.copy_to(tmp_path / "copy", lambda: None)
    opened.store.close()
    assert reopened(kind, tmp_path / "copy") == (BODIES, [])


@either_store
def test_a_deleted_store_is_reported_and_an_emptied_one_refused(kind, tmp_path: Path) -> None:
    path = killed(kind, tmp_path)
    reopened(kind, path)
    path.write_bytes(b"")
    with pytest.raises(StoreError, match="damaged"):
        reopened(kind, path)
    path.unlink()
    bodies, (loss,) = reopened(kind, path)
    assert (bodies, loss.cause) == ([], "the file was deleted or moved away")


def test_a_table_definition_that_is_damaged_and_still_parses_is_refused(tmp_path: Path) -> None:
    path = killed(Queues, tmp_path)
    reopened(Queues, path)
    path.write_bytes(path.read_bytes().replace(b"segments(id integer primary", b"segments(id integer qrimary"))
    with pytest.raises(StoreError, match="definition of a table"):
        reopened(Queues, path)


@either_store
@pytest.mark.parametrize("part", ["file", "log", "tally", "closed file"])
def test_no_flipped_bit_or_cut_changes_or_loses_a_message_silently(kind, part: str, tmp_path: Path) -> None:
    path = killed(kind, tmp_path)
    if part == "closed file":
        reopened(kind, path)
    whole = {each: each.read_bytes() for each in files_of(path) if each.exists()}
    target = files_of(path)[{"log": 1, "tally": 2}.get(part, 0)]
    for content in harmed(whole[target], Random(part), 10 if part == "tally" else FLIPS):
        files_of(path)[1].unlink(missing_ok=True)
        for each, before in (whole | {target: content}).items():
            each.write_bytes(before)
        try:
            bodies, losses = reopened(kind, path)
        except StoreError as error:
            assert part != "tally"
            assert str(path) in str(error)
            continue
        assert bodies == [body for body in BODIES if body in bodies]
        if bodies != BODIES:
            assert losses
        if part in ("log", "tally"):
            assert sum(loss.count for loss in losses) == len(BODIES) - len(bodies)


@either_store
def test_a_changed_payload_costs_that_message_and_is_counted_once(kind, tmp_path: Path) -> None:
    path = killed(kind, tmp_path)
    reopened(kind, path)
    path.write_bytes(path.read_bytes().replace(b"pay 1", b"pay 9"))
    opened = kind(path, losses := [])
    assert opened.bodies() == opened.bodies() == BODIES[1:]
    opened.store.close()
    assert [loss.count for loss in losses] == [1]


@pytest.mark.parametrize(
    ("word", "what"), [(b"failure", "failed"), (b"lane!", "records of sent"), (b"inbox1", "records of received")]
)
def test_the_other_rows_of_the_outbox_are_checked(word: bytes, what: str, tmp_path: Path) -> None:
    path = tmp_path / "delivery.sqlite"
    lost = LostMessage("ann", 1, 0, 0, "orders", "", b"", 0, b"failure", 0, "failed", "", True)
    with contextlib.closing(SqliteDeliveryStore(path)) as store:
        store.commit(
            DeliveryBatch(
                lost=[("r", lost)],
                epochs={("r", "ann"): SendWindowRow(b"lane!", 1)},
                inboxes={("r", "bob"): InboxRow(b"inbox1", 4, [], [])},
            )
        )
    path.write_bytes(path.read_bytes().replace(word, word[:-1] + b"?"))
    with contextlib.closing(SqliteDeliveryStore(path, (losses := []).append)) as store:
        found = store.load("r")
    assert len(found.lost) + len(found.windows) + len(found.inboxes) == 2
    assert [loss.what[: len(what)] for loss in losses] == [what]


def test_values_that_sqlite_stores_as_another_type_keep_their_checksum(tmp_path: Path) -> None:
    class Name(str):
        pass

    flags = enum.IntFlag("Flags", "first")(1)
    row = OutboxRow("r", "ann", 1, 0, Name("orders"), "", bytearray(b"head"), flags, memoryview(b"pay 1"))
    with contextlib.closing(SqliteDeliveryStore(tmp_path / "store")) as store:
        store.commit(DeliveryBatch(added=[row]))
    assert reopened(Outbox, tmp_path / "store") == ([b"pay 1"], [])


def test_losses_add_up_and_outlive_a_restart_until_they_are_acknowledged(tmp_path: Path) -> None:
    record = LossRecord(tmp_path)
    for count in (2, None, 3):
        record.add(DataLoss(place="here", what="messages", cause="of a test", count=count))
    record = LossRecord(tmp_path)
    assert [loss.count for loss in record.acknowledge()] == [None, 5]
    assert record.unacknowledged == LossRecord(tmp_path).unacknowledged == ()


def test_a_damaged_record_of_losses_is_a_loss(tmp_path: Path) -> None:
    (tmp_path / "losses.json").write_text("[{")
    assert [loss.what for loss in LossRecord(tmp_path).unacknowledged] == ["records of losses"]


@pytest.mark.parametrize("harm", ["payload", "numbering"])
async def test_a_node_delivers_the_sound_messages_of_a_damaged_outbox(harm: str, tmp_path: Path) -> None:
    network, realm = MemoryNetwork(), Realm.generate("team")
    first, other = network.host(), network.host()
    async with Node.open(realm, host=first, identity=first.identity, data_dir=tmp_path) as ann:
        for body in (b"pay 1000", b"pay 2000"):
            await ann.send(other.peer_id, "orders", body, reliable=True)
    path = tmp_path / "delivery.sqlite"
    if harm == "payload":
        path.write_bytes(path.read_bytes().replace(b"pay 1000", b"pay 9000"))
    else:
        with contextlib.closing(sqlite3.connect(path)) as db, db:
            db.execute("update lanes set next_number = next_number + 4")
    again, got = network.host(identity=first.identity), []
    async with (
        Node.open(realm, host=other, identity=other.identity, outbox="memory") as bob,
        Node.open(realm, host=again, identity=first.identity, data_dir=tmp_path) as ann,
    ):

        @bob.on_notify("orders")
        async def take(message) -> None:
            got.append(bytes(message.body))

        await bob.connect(ann.listen_addrs()[0])
        await ann.send(other.peer_id, "orders", b"new", reliable=True)
        await ann.delivery().flush()
        assert [loss.count for loss in ann.losses.unacknowledged] == [1]
    assert got == [b"pay 1000", b"pay 2000", b"new"][harm == "payload" :]
