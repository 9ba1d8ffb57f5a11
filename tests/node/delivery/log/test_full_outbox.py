"""Senders that wait at a full durable outbox: their messages go to disk while they sleep."""

from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p import Node, Realm
from dep2p.base.limits import Limits
from dep2p.errors import StoreError
from dep2p.protocols.messaging.incoming import Notification
from dep2p.storage.delivery_store import DeliveryBatch, SqliteDeliveryStore


@pytest.mark.real
@pytest.mark.parametrize("is_present", [True, False])
async def test_waiting_senders_keep_their_order_and_each_gets_its_own_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_present
) -> None:
    commit, token = SqliteDeliveryStore.commit, trio.lowlevel.current_trio_token()
    bodies = [b"a", b"cancelled in line", b"refused", b"cancelled at the disk", b"b"]
    scopes = {body: trio.CancelScope() for body in bodies}
    outcomes: dict[bytes, str] = {}
    handled: list[bytes] = []
    may_handle = trio.Event()

    def picky(store: SqliteDeliveryStore, batch: DeliveryBatch) -> None:
        for row in batch.added:
            if row.body == b"refused":
                raise StoreError("the disk is ill")
            if row.body == b"cancelled at the disk":
                trio.from_thread.run_sync(scopes[row.body].cancel, trio_token=token)
        commit(store, batch)

    async def handle(notification: Notification) -> None:
        await may_handle.wait()
        handled.append(notification.body)

    monkeypatch.setattr(SqliteDeliveryStore, "commit", picky)
    limits = Limits(delivery_queue_items_max=1)
    async with Node.open(Realm.generate("team"), listen=(), data_dir=tmp_path, limits=limits) as node:

        async def send(body: bytes) -> None:
            with scopes[body]:
                try:
                    await node.send(node.peer_id, "news", body, reliable=True)
                    outcomes[body] = "accepted"
                except StoreError as error:
                    outcomes[body] = str(error)

        @node.on_notify("hello")
        async def greet(notification: Notification) -> None:
            pass

        if is_present:
            await (await node.send(node.peer_id, "hello", b"", reliable=True)).wait()
        node.on_notify("news")(handle)
        await node.send(node.peer_id, "news", b"first", reliable=True)
        async with trio.open_nursery() as nursery:
            for body in bodies:
                nursery.start_soon(send, body)
                await wait_all_tasks_blocked()
            scopes[b"cancelled in line"].cancel()
            may_handle.set()
        await node.delivery().flush()
        assert node.delivery().context.resident_bytes == 0
    assert handled == [b"first", b"a", b"cancelled at the disk", b"b"]
    assert outcomes == {b"a": "accepted", b"refused": "the disk is ill", b"b": "accepted"}
