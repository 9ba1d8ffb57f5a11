"""The store of sessions states the version of its records."""

from contextlib import closing

import pytest
from msgspec.msgpack import decode, encode

from dep2p.base.files.formats import MQTT_SESSIONS, LaterReleaseError
from dep2p.daemon.mqtt.session_file import SessionFile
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
