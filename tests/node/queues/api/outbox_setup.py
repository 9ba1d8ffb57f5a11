"""What `test_outbox.py` shares with other tests."""

import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from dep2p.calls.app_outbox.app_outbox import create_outbox, publish_in
from dep2p.node.queues.access import Rights
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.service.realm_queues import LocalQueues
from dep2p.protocols.queues.wire.frames import WireMessage
from tests.node.messaging.nodes import REALM


class Shaky(LocalQueues):
    """Fails as told: before or after a batch was taken."""

    def __init__(self, engine: QueueEngine, rights: Rights) -> None:
        super().__init__(StoreOwnership(engine), rights, REALM)
        self.before: list[Exception] = []
        self.after: list[Exception] = []
        self.numbers: list[int] = []

    async def publish_sequenced(
        self, name: str, messages: Sequence[WireMessage], publisher: tuple[bytes, int], destination: str = ""
    ) -> list[tuple[int, int]]:
        self.numbers.append(publisher[1])
        if self.before:
            raise self.before.pop(0)
        points = await super().publish_sequenced(name, messages, publisher, destination)
        if self.after:
            raise self.after.pop(0)
        return points


class App:
    """An app's database: a table of orders, and the outbox."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.db = sqlite3.connect(path)
        self.db.execute("pragma journal_mode=wal")
        self.db.execute("create table orders (number integer primary key)")
        create_outbox(self.db)
        self.db.commit()

    def order(self, *numbers: int, key: str = "k", commit: bool = True, queue: str = "jobs") -> None:
        """In one transaction."""
        for number in numbers:
            self.db.execute("insert into orders values (?)", (number,))
            publish_in(self.db, queue, b"%d" % number, key=key, headers={"n": number})
        if commit:
            self.db.commit()
        else:
            self.db.rollback()

    def left(self) -> list[tuple[Any, ...]]:
        return self.db.execute("select id, queue, error from dep2p_outbox order by id").fetchall()

    def close(self) -> None:
        self.db.close()


@pytest.fixture
def app(tmp_path: Path) -> Any:
    made = App(tmp_path / "app.db")
    yield made
    made.close()
