"""A stored message without a time to live follows the node's setting, in whichever form a release has stored it."""

import math

import pytest
import trio
from msgspec import structs

from dep2p.storage.delivery_store import DEFAULT_TTL, DeliveryBatch, SqliteDeliveryStore
from tests.node.delivery.log.log_setup import in_a_fleet

DAYS_30_MS = 30 * 86_400_000


def rewrite(path, realm, **changes):
    """Change the fields of all waiting messages, and return the rows as they were."""
    store = SqliteDeliveryStore(path)
    rows = store.load(realm).rows
    removed = [(realm, each.peer, each.number) for each in rows]
    store.commit(DeliveryBatch(added=[structs.replace(each, **changes) for each in rows], removed=removed))
    store.close()
    return rows


@pytest.mark.parametrize(
    ("changes", "ttl_s"),
    [
        pytest.param({}, 5_000, id="as written"),
        pytest.param({"flags": 8, "ttl_ms": DAYS_30_MS + 1}, 5_000, id="as 0.15.0 wrote it"),
        pytest.param({"flags": 8, "ttl_ms": DAYS_30_MS}, DAYS_30_MS / 1_000, id="with 30 days of its own"),
    ],
)
@pytest.mark.parametrize(("setting_s", "stored_ms"), [(1_000, 1_000_000), (math.inf, 10**15)])
def test_only_a_message_without_its_own_time_to_live_follows_a_changed_setting(
    tmp_path, setting_s, stored_ms, changes, ttl_s
):
    async def story(fleet):
        async with fleet.running("away") as away:
            pass
        async with fleet.running("sender", delivery_age_max_s=setting_s) as sender:
            realm = sender.delivery().realm_id
            for _ in range(2):  # the first to a peer takes the general path, and the second the fast one
                await sender.delivery().send(away.peer_id, "news", b"")
        (path,) = (tmp_path / "sender").rglob("delivery.sqlite")
        rows = await trio.to_thread.run_sync(lambda: rewrite(path, realm, **changes))
        # Release 0.15.0 ignores the flag, and must find the setting after a downgrade.
        assert [(each.flags & DEFAULT_TTL, each.ttl_ms) for each in rows] == [(DEFAULT_TTL, stored_ms)] * 2
        async with fleet.running("sender", delivery_age_max_s=5_000) as sender:
            assert [each.ttl_s for each in sender.delivery().outbox()] == [ttl_s] * 2

    in_a_fleet(story)(tmp_path)


@pytest.mark.parametrize(("setting_s", "ttl_s"), [(None, 300), (5_000, 5_000)])
def test_a_row_of_release_0_14_keeps_its_five_minutes_unless_the_setting_is_given(tmp_path, setting_s, ttl_s):
    async def story(fleet):
        async with fleet.running("away") as away:
            pass
        async with fleet.running("sender") as sender:
            realm = sender.delivery().realm_id
            await sender.delivery().send(away.peer_id, "news", b"")
        (path,) = (tmp_path / "sender").rglob("delivery.sqlite")
        await trio.to_thread.run_sync(lambda: rewrite(path, realm, flags=8, ttl_ms=0))
        async with fleet.running("sender", delivery_age_max_s=setting_s) as sender:
            assert [each.ttl_s for each in sender.delivery().outbox()] == [ttl_s]

    in_a_fleet(story)(tmp_path)
