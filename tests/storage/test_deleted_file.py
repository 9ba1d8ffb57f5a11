"""A store whose file is deleted while it is open accepts no more messages, and still hands out those that it has."""

import contextlib

import pytest

from dep2p.errors import StoreError
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SqliteDeliveryStore
from dep2p.storage.sqlite import deletion
from tests.node.queues.name_owners_setup import shop


@pytest.fixture(autouse=True)
def check_at_every_commit(monkeypatch):
    monkeypatch.setattr(deletion, "_CHECK_S", 0)


def batch(number):
    return DeliveryBatch(added=[OutboxRow("realm", "peer", number, 1, "name", "", b"", 0, b"body")])


async def test_deleted_queues_refuse_publishes_and_can_be_drained(autojump_clock, tmp_path):
    async with shop(tmp_path) as (_, hub, _, _):
        queues = hub.queues.of()
        await queues.publish("orders", b"before")
        for path in list((tmp_path / "hub").glob("queues.sqlite*")):
            path.unlink()
        with pytest.raises(StoreError, match="deleted or replaced"):
            await queues.publish("orders", b"after")
        async with queues.consume("orders", "workers") as messages:
            message = await anext(messages)
            await message.finish()
        assert message.body == b"before"
        assert "deleted or replaced" in hub.losses.latest.cause


def test_a_replaced_outbox_is_reported_once_and_still_takes_removals(tmp_path):
    losses, other = [], tmp_path / "other"
    with contextlib.closing(SqliteDeliveryStore(tmp_path / "delivery.sqlite", losses.append)) as store:
        store.commit(batch(1))
        other.touch()
        other.replace(store.path)
        with pytest.raises(StoreError, match="deleted or replaced"):
            store.commit(batch(2))
        store.commit(DeliveryBatch(removed=[("realm", "peer", 1)]))
        assert (store.load("realm").rows, len(losses)) == ([], 1)


def test_a_renamed_directory_is_no_loss(tmp_path):
    losses = []
    with contextlib.closing(SqliteDeliveryStore(tmp_path / "old" / "delivery.sqlite", losses.append)) as store:
        (tmp_path / "old").rename(tmp_path / "new")
        store.commit(batch(1))
        assert (len(store.load("realm").rows), losses) == (1, [])
