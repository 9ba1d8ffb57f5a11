"""The workers of examples/shop.py outlast an outage of their database."""

import runpy
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import trio

from tests.node.history.capture.clients_setup import two_clients


async def test_every_order_is_billed_after_ten_minutes_without_the_database(autojump_clock, monkeypatch):
    shop = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "examples/shop.py")))
    monkeypatch.setattr("uvicorn.Config", lambda *_, **__: None)
    monkeypatch.setattr("uvicorn.Server", lambda _config: AsyncMock())
    with closing(sqlite3.connect(":memory:")) as db:
        async with two_clients() as (web, worker), trio.open_nursery() as nursery:
            await shop.web(web, 0)
            await trio.sleep(3)
            nursery.start_soon(shop.billing, worker, db)
            await trio.sleep(3)
            db.execute("pragma query_only = on")
            for order in range(3):
                await web.publish_reliably("shop.placed", str(order))
            await trio.sleep(600)
            assert not db.execute("select id from bills").fetchall()
            db.execute("pragma query_only = off")
            await trio.sleep(420)  # the fifth attempt comes 17 minutes after the first
            assert len(db.execute("select id from bills").fetchall()) == 3
            nursery.cancel_scope.cancel()
