"""The list of lost messages stores their codes, and converts what release 0.16.0 has stored."""

import contextlib
import sqlite3
from importlib import import_module

from dep2p.errors import StoreFullError
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.delivery.outcome_codes import OutcomeCode
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SendWindowRow, SqliteDeliveryStore
from tests.simulation.previous_release import imported_release

WHILE_OFF = "it was not acknowledged within the age allowed, which by this machine's clock ended while the node was off"


def lost(number, reason, code=OutcomeCode.UNKNOWN):
    return DeliveryBatch(
        lost=[("r", LostMessage("ann", number, 0, number, "n", "", b"h", 0, b"b", 0, "failed", reason, False, code))]
    )


def opened_by_0_16(path):
    module = import_module(f"{imported_release('9bbe842a7').__name__}.storage.delivery_store")
    return contextlib.closing(module.SqliteDeliveryStore(path, on_loss=refuse_loss))


def refuse_loss(loss):
    raise AssertionError(loss)


def codes(path, *batches):
    with contextlib.closing(SqliteDeliveryStore(path, refuse_loss)) as store:
        for each in batches:
            store.commit(each)
        found = store.load("r").lost
        assert store.read_lost("r", "ann", 0) == found
        return [each.code for each in found]


def test_a_code_is_stored_whatever_its_words_are(tmp_path):
    codes(tmp_path / "d.sqlite", lost(1, WHILE_OFF, OutcomeCode.HANDLER_FAILED))
    assert codes(tmp_path / "d.sqlite") == ["handler_failed"]


def test_a_file_of_0_16_is_converted_without_a_copy_and_still_serves_that_release(tmp_path):
    path = tmp_path / "d.sqlite"
    with opened_by_0_16(path) as old:
        old.commit(lost(1, WHILE_OFF))
    assert codes(path, lost(2, "mine", OutcomeCode.NO_ROOM)) == ["expired_while_off", "no_room"]
    assert not list(tmp_path.glob("*.format-*"))
    with contextlib.closing(sqlite3.connect(path)) as db:
        assert db.execute("select code from lost").fetchall() == [("expired_while_off",), ("no_room",)]
    with opened_by_0_16(path) as old:
        assert [each.reason for each in old.load("r").lost] == [WHILE_OFF, "mine"]
        old.commit(lost(3, "rejected: the handler failed"))
    assert codes(path) == ["expired_while_off", "no_room", "handler_failed"]


def test_a_file_of_0_16_takes_messages_while_a_full_disk_prevents_its_conversion(tmp_path, monkeypatch):
    def fail(_store):
        raise StoreFullError("no room")

    path = tmp_path / "d.sqlite"
    with opened_by_0_16(path) as old:
        old.commit(lost(1, WHILE_OFF))
    monkeypatch.setattr(SqliteDeliveryStore, "_convert", fail)
    added = DeliveryBatch(
        [OutboxRow("r", "ann", 3, 0, "n", "", b"h", 0, b"b")], windows={("r", "ann"): SendWindowRow(bytes(8), 4)}
    )
    assert codes(path, lost(2, "dropped by request"), added) == ["expired_while_off", "dropped"]
