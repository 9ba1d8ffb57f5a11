"""A damaged record of the sessions' file costs at most its own session."""

import contextlib
import sqlite3

import pytest

from dep2p.daemon.mqtt.session_file import SessionFile
from tests.daemon.mqtt.world import PERSISTENT, open_sites


@pytest.mark.parametrize("column", ["key", "value"])
@pytest.mark.parametrize("key", ["session:unlucky", "progress:unlucky", "last partition"])
async def test_a_damaged_record_is_reported_once_and_others_are_served(autojump_clock, tmp_path, key, column):
    path, losses = tmp_path / "realm.sqlite", []
    async with open_sites() as (site,):
        await site.crash()
        site.store = SessionFile(tmp_path, losses.append, path)
        await site.start()
        clients = [await site.subscriber("a", name, **PERSISTENT) for name in ("healthy", "unlucky")]
        await clients[0].publish("a", b"old", 1)
        await site.crash()
        with contextlib.closing(sqlite3.connect(path)) as db, db:
            assert db.execute(f"update definitions set {column} = cast(x'ff' as text) where key = ?", [key]).rowcount
        await site.start()
        reported = [(each.what, each.count) for each in losses]
        is_lost = key.startswith("session")
        assert reported == [("records of MQTT sessions or sites", 1), *[("MQTT messages", 1)] * is_lost]
        for name in ("unlucky", "later"):
            await (await site.subscriber("a", name, **PERSISTENT)).drop()
        assert await (await site.connect()).publish("a", b"new", 1) == 0
        await site.restart()
        for name, has_old in {"healthy": True, "unlucky": not is_lost, "later": False}.items():
            assert await (await site.connect(name, **PERSISTENT)).payloads() == [b"old"] * has_old + [b"new"]
        assert len(losses) == len(reported)
