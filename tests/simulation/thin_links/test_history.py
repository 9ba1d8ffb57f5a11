"""Copies of a capture fill each other over thin links, and neither a slow nor a hung one holds up the others."""

from importlib import import_module

import pytest
import trio

from dep2p import Identity
from dep2p.cli.commands.queue.history import history_lines, history_of
from dep2p.client import MonitorQuery
from dep2p.node.history.capture.service import Captures
from dep2p.protocols.capture.wire import ReadLog
from dep2p.testing import MemoryNetwork, open_nodes
from tests.simulation.previous_release import PREVIOUS_RELEASE, imported_release
from tests.simulation.thin_links.team import in_team, number_of, photo, within
from tests.simulation.thin_links.world import each_of


async def copies(team, count, **options):
    members = [await team.add() for _ in range(count)]
    for each in members:
        await each.queues.of().create("history", {"capture": "t", **options})
    await trio.sleep(30)
    return members


async def reading(client, name="reader"):
    got = []

    @client.on_message("t", durable=name, retry_delay_s=5)
    async def note(message):
        got.append(number_of(message))

    await client.handlers_ready()
    return got


async def publish(client, numbers, size_bytes=0, wait_for=1):
    async def one(number):
        await (await client.publish_reliably("t", photo(number, size_bytes), wait_for=wait_for)).wait()

    await each_of(numbers, one)


@pytest.fixture
def short_long_jobs(monkeypatch):
    """Let a hundred messages count as a long backlog, and make pages of 25."""
    monkeypatch.setattr("dep2p.node.history.capture.repairing.repair.LONG_JOB_ITEMS", 100)
    monkeypatch.setattr("dep2p.node.history.capture.recording.log_loader._PAGE_ITEMS", 25)


class HangingCopies:
    def __init__(self):
        self.hung, self.read_from = set(), None


@pytest.fixture
def hanging(monkeypatch):
    """The members in ``hung`` stay connected, and answer no request about history."""
    state, perform = HangingCopies(), Captures._perform

    async def perform_unless_hung(captures, peer, request):
        if isinstance(request, ReadLog) and request.wait_s:
            state.read_from = captures.own
        if captures.own in state.hung:
            await trio.sleep(200)
        return await perform(captures, peer, request)

    monkeypatch.setattr(Captures, "_perform", perform_unless_hung)
    return state


@pytest.mark.parametrize("count", [90, 400], ids=["by keys", "first copy"])
@in_team
async def test_a_slow_laptop_holds_up_no_other(team, short_long_jobs, count):
    office, ann, bob = await copies(team, 3)
    got = await reading(office)
    await team.cut_off(ann, bob)
    await publish(ann, range(count), 2_400_000 // count)
    await publish(bob, [9_999])
    await trio.sleep(400)
    team.slow_down(ann, 128)
    await team.meet(ann, office, apart=[(ann, bob), (office, bob)])
    await trio.sleep(20)
    await team.meet(bob, office, apart=[(ann, bob)])
    await within(70, lambda: 9_999 in got)
    assert len(got) < count
    await within(300, lambda: len(got) == count + 1)


@in_team
async def test_what_was_published_before_the_loss_of_the_link_was_noticed_crosses_once(team):
    office, laptop = await copies(team, 2)
    got = await reading(office)
    team.partition(*team.ids.values())
    await publish(laptop, range(4), 700_000)
    await team.cut_off(laptop)
    team.slow_down(laptop, 400)
    team.sent.clear()
    await team.meet(laptop, office)
    await within(200, lambda: len(got) == 4)
    await trio.sleep(60)
    assert team.sent.total() < 1.1 * 4 * 700_000


@pytest.mark.parametrize("after_s", [0, 2])
@in_team
async def test_a_burst_of_a_connected_laptop_crosses_about_once(team, after_s):
    office, laptop = await copies(team, 2)
    got = await reading(office)
    team.slow_down(laptop, 400)
    await trio.sleep(after_s)  # anywhere between two rounds of repair
    team.sent.clear()
    await publish(laptop, range(10), 700_000)
    await within(400, lambda: len(got) == 10)
    await trio.sleep(60)
    assert team.sent.total() < 1.1 * 10 * 700_000


@in_team
async def test_what_was_published_just_before_the_link_returned_crosses_once(team):
    office, laptop = await copies(team, 2)
    got = await reading(office)
    await team.cut_off(laptop)
    await publish(laptop, range(4), 700_000)
    await trio.sleep(3)
    team.slow_down(laptop, 400)
    team.sent.clear()
    await team.meet(laptop, office)
    await within(200, lambda: len(got) == 4)
    await trio.sleep(60)
    assert team.sent.total() < 1.1 * 4 * 700_000


@in_team
async def test_a_laptop_that_always_has_a_backlog_still_passes_on_the_messages_of_others(team):
    office, laptop, bob = await copies(team, 3)
    got = await reading(office)
    await team.cut_off(office)
    await publish(bob, range(3), 100_000, wait_for=2)
    team.slow_down(laptop, 400)

    async def keep_publishing():
        for number in range(100, 200):
            await publish(laptop, [number], 300_000)
            await trio.sleep(5)

    team.start_soon(keep_publishing)
    await trio.sleep(10)
    await team.meet(laptop, office, apart=[(office, bob)])
    await within(200, lambda: {0, 1, 2} <= set(got))


@in_team
async def test_a_new_copy_fetches_its_history_from_one_hub(team, short_long_jobs):
    hubs = await copies(team, 2)
    await publish(hubs[0], range(400), 4_000, wait_for=2)
    team.slow_down(site := await team.add(), 256)
    await site.queues.of().create("history", {"capture": "t"})
    await trio.sleep(150)
    assert (await site.queues.of().info("history")).kept == 400
    assert team.received[team.ids[site]] < 1.3 * 400 * 4_000


@in_team
async def test_durable_readers_stay_with_their_copy_when_a_laptop_creates_one(team):
    members, got = [await team.add() for _ in range(3)], []
    for number, each in enumerate(members):
        await each.queues.of().create("history", {"capture": "t"})
        got.append(await reading(each, f"reader-{number}"))
    await trio.sleep(60)
    team.sent.clear()
    for number in range(3):
        await publish(members[1], [number], 500_000, wait_for=3)
        await trio.sleep(10)
    assert got == [[0, 1, 2]] * 3
    assert team.sent[team.ids[members[2]]] < 400_000


@in_team
async def test_a_hung_copy_does_not_delay_a_reader_of_another(team, hanging):
    (office,), laptop = await copies(team, 1), await team.add()
    got = await reading(office)
    hanging.hung.add(team.ids[laptop])
    await laptop.queues.of().create("history", {"capture": "t"})
    for number in range(8):
        await trio.sleep(12)
        await office.publish_reliably("t", photo(number, 0), wait_for=1)
        await within(14, lambda count=number + 1: len(got) == count)
    hanging.hung.clear()


@in_team
async def test_a_reader_leaves_a_hung_copy_whose_node_sends_other_pages(team, hanging):
    hubs, site = await copies(team, 2), await team.add()
    await hubs[0].publish("value", photo(0, 500_000), retain=True)
    got = await reading(site)
    await trio.sleep(60)
    team.slow_down(site, 2_000)

    async def load():
        while True:
            await site.retained("value")

    team.start_soon(load)
    hanging.hung.add(hanging.read_from)
    await hubs[0].publish_reliably("t", photo(1, 0))
    await within(60, lambda: got)
    await hubs[0].publish_reliably("t", photo(2, 0))
    await within(35, lambda: 2 in got)
    hanging.hung.clear()


@in_team
async def test_a_reader_leaves_a_copy_that_goes_silent_in_the_middle_of_a_page(team):
    hubs, site = await copies(team, 2), await team.add()
    await publish(hubs[0], range(10), 300_000, wait_for=2)
    team.slow_down(site, 1_600)
    team.sent.clear()
    got = await reading(site)
    await trio.sleep(4.5)
    team.partition(max(team.sent, key=team.sent.get), team.ids[site])
    before = len(got)
    await within(35, lambda: len(got) > before)
    await within(120, lambda: len(got) == 10)


@in_team
async def test_an_idle_reader_costs_little(team):
    await copies(team, 1)
    await reading(await team.add())
    await trio.sleep(100)
    team.received.clear()
    await trio.sleep(300)
    assert team.received.total() < 50_000


@pytest.mark.long_except("False")
@pytest.mark.parametrize("has_archive", [False, True])
@in_team
async def test_a_copy_that_sleeps_past_a_retention_reports_no_loss(team, has_archive):
    gateway, laptop, *archives = members = [await team.add() for _ in range(2 + has_archive)]
    for each in members:
        retention_s = 7 * 86_400 if has_archive and each is not gateway else 100
        await each.queues.of().create("history", {"capture": "t", "retention_s": retention_s})
    await trio.sleep(30)
    await team.cut_off(laptop)
    await publish(gateway, [0], wait_for=1 + has_archive)
    await trio.sleep(400)
    await team.meet(laptop, gateway, apart=[(laptop, each) for each in archives])
    await trio.sleep(200)
    for each in archives:
        await team.meet(laptop, each)
        await trio.sleep(60)
    assert (await laptop.queues.of().info("history")).kept == has_archive
    assert (await laptop.admin.monitor()).attention == ()


async def only_here(client):
    view = await client.admin.monitor(MonitorQuery(table="captures"))
    (row,), info = view.table.rows, await client.queues.of().info("history")
    assert view.figures.unconfirmed == row.unconfirmed == info.unconfirmed
    return info.unconfirmed


@pytest.mark.long_except("the office keeps less")
@pytest.mark.parametrize(
    ("office_s", "refused"), [(86_400, 0), (100, 2)], ids=["equal copies", "the office keeps less"]
)
@in_team
async def test_an_offline_laptop_shows_what_exists_only_there_and_is_not_failing(team, office_s, refused):
    office, laptop = await team.add(), await team.add(intermittent=True)
    await laptop.queues.of().create("history", {"capture": "t"})
    await publish(laptop, [0])
    assert await only_here(laptop) == 0  # it is the only copy
    await office.queues.of().create("history", {"capture": "t", "retention_s": office_s})
    await trio.sleep(120)
    await publish(office, [1], wait_for=2)
    await trio.sleep(20)
    await team.cut_off(laptop)
    assert (await only_here(office), await only_here(laptop)) == (0, 0)
    await publish(laptop, [2, 3])
    await trio.sleep(400)
    assert (await only_here(laptop), (await laptop.admin.monitor()).attention) == (2, ())
    lines = history_lines(await history_of(laptop.queues.of(), "history"))
    assert "only here   2 messages that no other copy has confirmed" in lines
    await team.meet(laptop, office)
    await trio.sleep(20)
    assert (await only_here(office), await only_here(laptop)) == (0, refused)


async def test_a_node_that_reconnects_often_gets_its_links(autojump_clock):
    network = MemoryNetwork(latency_s=0.025)
    async with open_nodes(2, network=network) as (hub, leaf):

        @hub.on_notify("slow")
        async def keep_the_link(_notification):
            await trio.sleep(60)

        await hub.publish("value", b"1", retain=True)
        await trio.sleep(10)
        for _ in range(4):
            await leaf.disconnect(hub.peer_id)
            await leaf.connect(network.find(hub.peer_id).addr)
            assert await leaf.retained("value")
            await leaf.notify(hub.peer_id, "slow", b"")
            await trio.sleep(3)
        assert "links_refused_per_peer_max" not in hub.messaging().counters()
        await trio.sleep(300)


@in_team
async def test_a_site_uses_a_hub_of_the_previous_release_over_a_thin_link(team):
    old, site, key = imported_release(PREVIOUS_RELEASE), await team.add(), bytes(range(32))
    host, realm = team.host(Identity(key)), old.Realm.from_invite(await site.invite(shared_secret=True)).realm
    embedded = import_module(f"{old.__name__}.client").Client.embedded
    hub = await team.enter(embedded(realm, host=host, identity=old.Identity(key), data_dir=team.folder()))
    await site.connect(host.addr)
    await hub.queues.of().create("history", {"capture": "t"})
    await hub.queues.of().create("photos")
    await hub.queues.of().publish("photos", large := photo(0, 600_000))
    await publish(hub, range(3), 300_000)
    team.slow_down(site, 128)
    got = await reading(site)
    await within(100, lambda: len(got) == 3)
    assert (await site.queues.at(host.peer_id).peek("photos"))[0].body == large
    await site.publish("value", large, retain=True)
    await trio.sleep(150)
    assert (await hub.retained("value"))[0].body == large
