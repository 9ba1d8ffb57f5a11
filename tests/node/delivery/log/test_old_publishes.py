"""Publishes in the single form of release 0.4.0 are converted at their sender, and understood from one of level 16."""

import pytest
import trio

from dep2p.node.delivery.sending import rows
from dep2p.protocols.delivery.lost import LostMessage
from dep2p.protocols.wire.frame import HEADERS
from dep2p.protocols.wire.headers import HeaderKey, encode_headers
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SendWindowRow, SqliteDeliveryStore
from tests.node.delivery.log.log_setup import in_a_fleet, read


def single_form(number):
    head = encode_headers({HeaderKey.TOPIC: "a", HeaderKey.SEQNO: number.to_bytes(8)})
    return "a", "a", head, HEADERS, b"\x01%d" % number, 3_600_000


def store_as_0_4(path, realm, peer, now_us):
    store = SqliteDeliveryStore(path)
    added = [OutboxRow(realm, peer, number, now_us, *single_form(number)) for number in (2, 3)]
    lost = LostMessage(peer, 1, now_us, now_us, *single_form(1), "expired", "too old", False)
    windows = {(realm, peer): SendWindowRow(b"0.4.0...", 4)}
    notes = {(realm, "sends apart"): b"", (realm, "publishes apart"): None}  # as after a run of 0.16.0
    store.commit(DeliveryBatch(added, lost=[(realm, lost)], windows=windows, notes=notes))
    store.close()


def stored(path, realm):
    store = SqliteDeliveryStore(path)
    found = store.load(realm).rows
    store.close()
    return found


@pytest.mark.parametrize("is_converted", [True, False], ids=["by this release", "as 0.16.0 sends them"])
def test_they_arrive_in_order_and_a_lost_one_can_be_replayed(tmp_path, monkeypatch, is_converted):
    if not is_converted:
        monkeypatch.setattr(rows, "as_record", lambda *content: content)

    async def story(fleet):
        async with fleet.running("author") as author:
            realm, now_us = author.delivery().realm_id, author.delivery().context.ages.now_s() * 1e6
        (path,) = (tmp_path / "author").rglob("delivery.sqlite")
        await trio.to_thread.run_sync(store_as_0_4, path, realm, fleet.hub.peer_id, round(now_us))
        async with fleet.running("author"):
            pass
        found = await trio.to_thread.run_sync(stored, path, realm)
        assert [bool(each.head) for each in found] == [not is_converted] * 2
        is_among_sends = [each.peer == fleet.hub.peer_id for each in found]
        assert is_among_sends == [not is_converted] * 2, "in that lane, a new publish could overtake them"
        async with fleet.hub.subscribe("a") as messages, fleet.running("author") as author:
            assert await read(messages) == [b"2", b"3"]
            assert await author.outbox.replay(expired=True) == 1
            assert await read(messages) == [b"1"]
            assert author.delivery().outbox() == author.delivery().lost() == []

    in_a_fleet(story)(tmp_path)
