"""A reader that resumes gets what it has missed, or a gap."""

import pytest
import trio

from dep2p import Node, Realm
from dep2p.calls.topics import ReaderOptions
from dep2p.client.reconnection.feeds import Feed
from dep2p.daemon.api.resources.subscriptions import SubscriptionRegistry
from dep2p.topic_types import CatchUp
from tests.node.history.capture.capture_setup import all_of, fleet, gaps_marked, numbered, reliably
from tests.node.history.capture.clients_setup import capturing_client
from tests.node.history.capture.repair_setup import add_copy
from tests.node.history.capture.repair_setup import network as network
from tests.node.history.capture.resume_setup import STARTS


async def visit(node, start, bookmark=""):
    async with node.services().captures.subscribe(
        "sensors.>", CatchUp(**start, resume=bookmark), ReaderOptions(99, 9_999, "pause", None)
    ) as messages:
        return gaps_marked(await all_of(messages, 1)), list(messages.bookmarks.values())


async def publish(node, low, high):
    for number in range(low, high):
        await node.publish(f"sensors.{min(number, 3)}", b"%d" % number)
    await trio.sleep(1)


@STARTS
async def test_every_bookmark_leads_on_from_its_message_at_any_member(autojump_clock, network, start):
    async with fleet(2, 2, network=network) as (first, second):
        await publish(first, 0, 3)
        _, bookmarks = await visit(first, start)
        await publish(first, 3, 6)
        await trio.sleep(60)
        bookmarks += (await visit(first, start, bookmarks[-1]))[1][1:]
        assert [(await visit(second, start, each))[0] for each in bookmarks] == [numbered(low, 6) for low in range(7)]


@STARTS
async def test_a_bookmark_without_its_log_is_a_gap(autojump_clock, network, start):
    async with fleet(2, 2, network=network) as (first, second):
        await publish(first, 0, 3)
        _, bookmarks = await visit(first, start)
        await first.queues.of().delete("readings")
        await publish(first, 3, 4)
        await trio.sleep(60)
        items, _ = await visit(second, start, bookmarks[-1])
        assert (items[0], items[-1]) == ("gap", b"3")
        for nonsense in ("7", "-".join(["f" * 16] * 6)):
            assert (await visit(second, start, nonsense))[0][0] == "gap"


@pytest.mark.parametrize(
    ("start", "expected"),
    [({"since_s": 5}, [b"2", b""]), ({"last": True}, [b"stays", b"2", b""]), ({"retained": True}, [b"stays", b""])],
    ids=str,
)
async def test_a_client_gets_what_it_missed_while_its_feed_was_lost(
    autojump_clock, network, monkeypatch, start, expected
):
    feeds, open_queue, open_feed = [], SubscriptionRegistry.open, Feed.open
    monkeypatch.setattr(SubscriptionRegistry, "open", lambda *given: feeds.append(open_queue(*given)) or feeds[-1])
    async with capturing_client() as client:

        async def open_late(feed):
            for body in (b"2", b""):
                await client.publish("sensors.a", body, retain=True)
            await trio.sleep(8)
            await open_feed(feed)

        for topic, body in (("sensors.gone", b""), ("sensors.b", b"stays"), ("sensors.a", b"1")):
            await client.publish(topic, body, retain=True)
        async with client.subscribe("sensors.>", **start) as messages:
            await all_of(messages)
            monkeypatch.setattr(Feed, "open", open_late)
            feeds[-1].response.cancel()
            assert [each for each in await all_of(messages) if isinstance(each, bytes)] == expected


@pytest.mark.long_except("True-1")
@pytest.mark.parametrize(("is_reliable", "copies"), [(False, 1), (False, 2), (True, 1)])
async def test_a_restart_is_a_gap_only_if_nobody_kept_the_messages(
    autojump_clock, network, tmp_path, is_reliable, copies
):
    realm, own, host = Realm.generate("test"), network.host(), network.host()
    async with Node.open(realm, host=own, identity=own.identity, outbox="memory") as node:
        realm = realm.with_bootstrap(node.listen_addrs())

        async def keep(host, *, task_status):
            async with Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path) as keeper:
                await add_copy(keeper)
                task_status.started()
                await trio.sleep(30)
            network.remove(host.peer_id)

        async def send(body):
            await (reliably(node, [body]) if is_reliable else node.publish("sensors.a", body, on_no_peers="ok"))

        async with trio.open_nursery() as nursery:
            await nursery.start(keep, host)
            async with node.subscribe("sensors.>", last=True) as messages:
                if copies == 2:
                    await add_copy(node)
                await send(b"shut")
                await trio.sleep(35)
                await send(b"alarm")
                await trio.sleep(15)
                await nursery.start(keep, network.host(host.identity))
                expected = b"alarm" if is_reliable or copies == 2 else "gap"
                assert gaps_marked(await all_of(messages, 15)) == [b"shut", expected]
