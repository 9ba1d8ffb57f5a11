"""The outbox on disk: many rows in one statement are the same rows."""

import contextlib
import random
import sqlite3
import zlib
from pathlib import Path

import pytest
from msgspec.structs import astuple, replace

from dep2p.base.files.formats import DELIVERY, LaterReleaseError
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SendWindowRow, SqliteDeliveryStore

REALM, ANN, BOB = "a" * 64, "ann", "bob"


def row(peer: str, number: int) -> OutboxRow:
    return OutboxRow(REALM, peer, number, 1_000 + number, "news", "", b"head", 8, b"body %d" % number)


def kept(path: Path) -> list[OutboxRow]:
    store = SqliteDeliveryStore(path)
    try:
        return store.load(REALM).rows
    finally:
        store.close()


@pytest.mark.parametrize("count", [1, 3, 4, 5, 63, 64, 65, 150, 341])
def test_as_many_rows_as_are_added_are_there(tmp_path: Path, count: int) -> None:
    store = SqliteDeliveryStore(tmp_path / "outbox.db")
    rows = [row(ANN if n % 3 else BOB, n) for n in range(1, count + 1)]
    store.commit(DeliveryBatch(added=rows, windows={(REALM, ANN): SendWindowRow(b"epoch678", count + 1)}))
    store.close()
    assert kept(tmp_path / "outbox.db") == sorted(rows, key=astuple)


def test_only_what_was_removed_is_gone(tmp_path: Path) -> None:
    store = SqliteDeliveryStore(tmp_path / "outbox.db")
    rows = [row(peer, n) for peer in (ANN, BOB) for n in range(1, 101)]
    store.commit(DeliveryBatch(added=rows))
    gone = [(ANN, n) for n in (1, 2, 3, 50, 99, 100)] + [(BOB, n) for n in range(20, 60)] + [(BOB, 7)]
    store.commit(DeliveryBatch(removed=[(REALM, peer, n) for peer, n in reversed(gone)] + [(REALM, ANN, 5_000)]))
    store.close()
    assert [each for each in rows if (each.peer, each.number) not in gone] == kept(tmp_path / "outbox.db")


def test_a_number_that_is_removed_and_added_in_one_step_is_there(tmp_path: Path) -> None:
    store = SqliteDeliveryStore(tmp_path / "outbox.db")
    store.commit(DeliveryBatch(added=[row(ANN, 1)]))
    anew = replace(row(ANN, 1), body=b"anew")
    store.commit(DeliveryBatch(removed=[(REALM, ANN, 1)], added=[anew]))
    store.close()
    assert kept(tmp_path / "outbox.db") == [anew]


def test_messages_that_share_a_row_end_in_any_order_and_keep_their_own_fields(tmp_path: Path) -> None:
    rng, store = random.Random(1), SqliteDeliveryStore(tmp_path / "outbox.db")
    odd: list[dict[str, object]] = [
        {"name": "x"},
        {"topic": "t"},
        {"head": b""},
        {"flags": 0},
        {"ttl_ms": 5},
        {"body": bytes(9_000)},
    ]
    rows = [replace(row(ANN, n), **odd[n // 70 - 1]) if not n % 70 else row(ANN, n) for n in range(1, 480) if n != 150]
    store.commit(DeliveryBatch(added=rows))
    while rows:
        assert store.load(REALM).rows == rows
        gone = {each.number + step for each in rng.choices(rows, k=3) for step in range(rng.choice([1, 1, 20]))}
        store.commit(DeliveryBatch(removed=[(REALM, ANN, number) for number in gone]))
        rows = [each for each in rows if each.number not in gone]
    assert not store.load(REALM).rows
    store.close()


def test_a_conversion_keeps_a_copy_and_writes_a_log_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "delivery.sqlite"
    with contextlib.closing(SqliteDeliveryStore(path)) as store:
        store.commit(DeliveryBatch(added=[row(ANN, 1)]))
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.executescript("drop table format; pragma user_version=5")
    assert kept(path) == [row(ANN, 1)]
    assert "delivery.sqlite.format-5" in caplog.text
    with contextlib.closing(sqlite3.connect(f"{path}.format-5")) as copy:
        assert copy.execute("select user_version, number from pragma_user_version, outbox").fetchall() == [(5, 1)]
    with contextlib.closing(sqlite3.connect(path)) as db:
        assert db.execute("select oldest_reader from format").fetchall() == [(DELIVERY.oldest_reader,)]


def test_a_file_of_a_later_release_is_refused_and_left_untouched(tmp_path: Path) -> None:
    path = tmp_path / "delivery.sqlite"
    SqliteDeliveryStore(path).close()
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.executescript("update format set oldest_reader = '9.0.0'; pragma user_version=99")
    before = path.read_bytes()
    with pytest.raises(LaterReleaseError, match=r"9\.0\.0 or later"):
        SqliteDeliveryStore(path)
    assert path.read_bytes() == before


def test_a_zeroed_spare_does_not_keep_a_sound_store_closed(tmp_path: Path) -> None:
    with contextlib.closing(SqliteDeliveryStore(tmp_path / "outbox")) as store:
        store.commit(DeliveryBatch(added=[row(ANN, 1)]))
    (tmp_path / "outbox-spare").write_bytes(bytes(8_192))
    assert kept(tmp_path / "outbox") == [row(ANN, 1)]


def test_a_shared_body_is_not_mistaken_for_an_earlier_one_with_its_checksum(tmp_path: Path) -> None:
    with contextlib.closing(SqliteDeliveryStore(tmp_path / "outbox")) as store:
        for number, image in enumerate((b"old" * 100, b"new" * 100), 1):
            body = image + zlib.crc32(image).to_bytes(4, "little")
            rows = [replace(row(peer, number), body=body) for peer in (ANN, BOB)]
            store.commit(DeliveryBatch(added=rows, copies=[2]))
            assert store.load(REALM).rows == rows
            store.commit(DeliveryBatch(removed=[(REALM, peer, number) for peer in (ANN, BOB)]))


def test_the_write_ahead_log_does_not_keep_the_size_of_a_large_commit(tmp_path):
    with contextlib.closing(SqliteDeliveryStore(tmp_path / "outbox.db")) as store:
        rng = random.Random(1)
        store.commit(DeliveryBatch(added=[replace(row(ANN, n), body=rng.randbytes(1 << 20)) for n in range(1, 8)]))
        store.commit(DeliveryBatch(added=[row(BOB, 1)]))
        assert (tmp_path / "outbox.db-wal").stat().st_size <= 4 << 20
