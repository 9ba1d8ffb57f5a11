"""The store of sessions states the version of its records."""

from contextlib import closing

import pytest
from msgspec.msgpack import decode, encode

from dep2p.base.files.formats import MQTT_SESSIONS, LaterReleaseError
from dep2p.daemon.mqtt.session_file import SessionFile
from dep2p.protocols.mqtt.journal import BrokerJournal
from dep2p.protocols.mqtt.lane_places import LanePlaces
from dep2p.protocols.queues.records import StoreBatch
from dep2p.storage.queue_store import open_and_load
from dep2p.storage.sqlite.store import SqliteStore


def raw_records(folder, added=()):
    with closing(SqliteStore(folder / "realm.sqlite")) as store:
        open_and_load(store)
        store.commit(StoreBatch(definitions=dict(added)))
        return store.load()


def start(folder):
    with closing(SessionFile(folder, pytest.fail, folder / "realm.sqlite")) as store:
        open_and_load(store)


def test_a_store_without_a_version_gets_the_current_one(tmp_path):
    start(tmp_path)
    assert decode(raw_records(tmp_path)["format"])["version"] == MQTT_SESSIONS.version


def test_later_records_are_refused_and_left_unchanged(tmp_path):
    later = {"format": encode({"version": 99, "oldest_reader": "9.0.0"}), "session:a": b"new", "progress:b": b"new"}
    raw_records(tmp_path, later)
    with pytest.raises(LaterReleaseError, match=r"9\.0\.0 or later"):
        start(tmp_path)
    assert raw_records(tmp_path) == later


def test_later_records_that_this_release_may_read_keep_their_version(tmp_path):
    later = raw_records(tmp_path, {"format": encode({"version": 99, "oldest_reader": "0.6.0"})})
    start(tmp_path)
    assert raw_records(tmp_path) == later


@pytest.mark.parametrize("version", [2, 3], ids=["upgraded", "upgraded again after a downgrade"])
def test_spans_and_refusals_that_were_packed_into_cursors_get_their_own_records(tmp_path, version):
    packed = {
        "format": encode({"version": version, "oldest_reader": "0.5.0"}),
        "lane:ann/1": encode([b"epoch", 20]),
        "lane:ann/1/span": encode([(5).to_bytes(8) + b"run", 7]),
        "lane:ann/1/refused": encode([encode([[b"run", 2, 3], [b"run", 6, 6]]), 6]),
    }
    raw_records(tmp_path, packed)
    start(tmp_path)
    records, places = raw_records(tmp_path), LanePlaces(BrokerJournal())
    assert decode(records.pop("format"))["version"] == 3
    assert records.keys() == {"lane:ann/1", "lane span:ann/1", "lane refusals:ann/1"}
    for key, value in records.items():
        places.restore(key, value)
    assert places.has_passed("ann/1", b"epoch", 20)
    assert [each for each in range(10) if places.is_in_span("ann/1", b"run", each)] == [5, 6, 7]
    assert [each for each in range(10) if places.was_refused("ann/1", b"run", each)] == [2, 3, 6]
