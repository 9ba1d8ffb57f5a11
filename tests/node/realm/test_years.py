"""Members that are switched off, have wrong clocks, are restored from backups or are cloned."""

import shutil
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
import trio.lowlevel

from dep2p.base.limits import Limits
from dep2p.calls.credentials import Realm
from dep2p.errors import PeerNotFoundError
from dep2p.identity import Identity
from dep2p.node.realm.membership import Membership, MembershipOptions
from dep2p.protocols.realm import member_table
from dep2p.protocols.realm.clone_watch import QUIET_S, CloneWatch
from dep2p.protocols.realm.statement import ServiceOffer, TopicGroup
from dep2p.storage.losses import LossRecord
from dep2p.testing import MemoryNetwork
from tests.node.realm.realm_nodes import TEAM, WALL_S

DAY = 86_400.0
pytestmark = pytest.mark.usefixtures("disk_takes_virtual_time")


class Machine:
    """A disk, an address and a clock, on which a membership is started and stopped."""

    def __init__(self, world, name, identity=None):
        self.world, self.folder = world, world.folder / name
        self.folder.mkdir()
        self.identity = identity or Identity(world.rng.randbytes(32))
        self.id = self.identity.peer_id
        self.realm, self.addr, self.clock_off_s, self.options = TEAM, None, 0.0, {}

    async def start(self):
        self.host = self.world.network.host(self.identity)
        self.addr = self.host.addr = self.addr or self.host.addr
        options = MembershipOptions(
            records_path=self.folder / "realm.cbor",
            on_loss=LossRecord(self.folder).add,
            rng=Random(self.world.rng.random()),
            wall_clock_s=lambda: WALL_S + trio.current_time() + self.clock_off_s,
            **self.options,
        )
        self.membership = Membership(self.realm, self.host, self.identity, Limits(), options)
        self.events = []
        self.membership.subscribe(lambda event: self.events.append((event.kind, event.peer)))
        self.scope, self.ended = trio.CancelScope(), trio.Event()
        await self.world.nursery.start(self._run)
        return self

    async def _run(self, task_status):
        with self.scope:
            await self.membership.run(task_status=task_status)
        self.ended.set()

    async def stop(self):
        self.host.kill()
        self.scope.cancel()
        await self.ended.wait()

    async def restart(self):
        await self.stop()
        await self.start()

    def view(self, other):
        return self.membership.member(other.id)

    def state(self, other):
        return self.view(other) and self.view(other).state

    def talks(self, other):
        return self.membership.verified_connection(other.id) is not None

    @property
    def problems(self):
        return "; ".join(each.text for each in self.membership.problems())


class World:
    def __init__(self, folder, nursery):
        self.folder, self.nursery, self.network, self.rng = folder, nursery, MemoryNetwork(), Random(1)

    async def join(self, name, inviter, *, clock_off_s=0.0, **options):
        machine = Machine(self, name)
        machine.clock_off_s, machine.options = clock_off_s, options
        if inviter.membership.has_ledger:
            machine.realm = Realm.from_invite(await inviter.membership.governance.invite()).realm
        else:
            machine.realm = TEAM.with_bootstrap([inviter.addr])
        await machine.start()
        await trio.sleep(3)
        return machine

    async def realm(self, count, *, is_governed=False):
        founder = Machine(self, "founder")
        if is_governed:
            founder.realm = Realm.governed("team", admin=founder.id, authority=Identity(bytes(32)))
        await founder.start()
        machines = [founder, *[await self.join(f"m{number}", founder) for number in range(1, count)]]
        await meet(*machines)
        return machines

    async def clone(self, original):
        copy = Machine(self, "copy", original.identity)
        copy.realm, copy.options = original.realm, original.options
        shutil.copytree(original.folder, copy.folder, dirs_exist_ok=True)
        return copy


@asynccontextmanager
async def open_world(folder):
    async with trio.open_nursery() as nursery:
        yield World(folder, nursery)
        nursery.cancel_scope.cancel()


async def until(condition, timeout_s=60):
    with trio.fail_after(timeout_s):
        while not condition():  # noqa: ASYNC110 - any condition at all, and the clock is virtual
            await trio.sleep(1)


async def meet(*machines):
    await until(lambda: all(a.talks(b) for a in machines for b in machines))
    await trio.sleep(2)


async def expire(life_s):
    await trio.sleep(life_s + 20)


@pytest.mark.parametrize("days", [3, 400])
async def test_members_that_were_off_meet_without_their_inviter(autojump_clock, tmp_path, days):
    async with open_world(tmp_path) as world:
        founder, *others = await world.realm(3)
        for each in (founder, *others):
            await each.stop()
            each.clock_off_s = days * DAY
        for each in others:
            await each.start()
        await meet(*others)
        assert others[0].state(founder) == "down"


async def test_an_upgraded_node_dials_the_members_whose_records_have_expired_on_its_disk(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        founder, *others = await world.realm(3)
        for each in (founder, *others):
            await each.stop()
            each.clock_off_s = 3 * DAY
            (each.folder / "realm.book").unlink()
        for each in others:
            await each.start()
        await meet(*others)
        assert others[0].state(founder) == "down"
        assert others[0].view(founder).last_seen_s == pytest.approx(WALL_S, abs=60)


@pytest.mark.parametrize("is_governed", [False, True])
async def test_an_absent_member_stays_listed_and_is_dialed_when_it_can_dial_nobody(
    autojump_clock, tmp_path, life_s, is_governed
):
    async with open_world(tmp_path) as world:
        founder, hub, sensor = await world.realm(3, is_governed=is_governed)
        await sensor.stop()
        stopped_s = WALL_S + trio.current_time()
        await founder.stop()
        await expire(life_s)
        hub.addr = None
        await hub.restart()
        absent = hub.view(sensor)
        assert (absent.state, absent.expires_s, absent.addrs) == ("down", 0.0, (sensor.addr,))
        assert absent.last_seen_s == pytest.approx(stopped_s, abs=1) and absent in hub.membership.members()
        await trio.sleep(200)
        await sensor.start()
        await meet(hub, sensor)


async def test_a_newcomer_learns_the_absent_members_and_is_their_way_back(autojump_clock, tmp_path, life_s):
    async with open_world(tmp_path) as world:
        founder, laptop = await world.realm(2)
        await laptop.stop()
        await expire(life_s)
        successor = await world.join("successor", founder)
        await founder.stop()
        await successor.restart()
        await laptop.start()
        await meet(successor, laptop)


async def test_a_node_that_stays_alone_dials_more_than_its_favourites(autojump_clock, tmp_path, monkeypatch):
    async with open_world(tmp_path) as world:
        founder, one, other = await world.realm(3)
        for each in (founder, one, other):
            await each.stop()
        monkeypatch.setitem(member_table.MemberTable.__init__.__kwdefaults__, "kept_max", 0)
        await meet(await one.start(), await other.start())


async def test_neighbours_do_not_keep_an_expired_record_alive(autojump_clock, tmp_path, life_s):
    async with open_world(tmp_path) as world:
        founder, dead = await world.realm(2)
        dead.membership.set_services([ServiceOffer("resize", "g")])
        await trio.sleep(1)
        await dead.stop()
        await trio.sleep(life_s / 2)
        late = await world.join("late", founder)
        assert dead.id in late.membership.offers.offers("resize")
        await trio.sleep(3 * life_s)
        for each in (founder, late):
            assert not each.membership.offers.offers("resize")
            assert [kind for kind, peer in each.events if peer == dead.id].count("joined") == 1


@pytest.mark.parametrize("sleeper_was_running", [False, True])
async def test_a_member_that_left_during_an_absence_is_not_waited_for(
    autojump_clock, tmp_path, life_s, sleeper_was_running
):
    async with open_world(tmp_path) as world:
        founder, sleeper, leaver = await world.realm(3)
        await sleeper.stop()
        await leaver.membership.leave()
        leaver.host.kill()
        await expire(life_s)
        if sleeper_was_running:
            await founder.stop()
            await sleeper.start()
            await expire(life_s)
            await founder.start()
        else:
            await sleeper.start()
        await meet(founder, sleeper)
        await until(lambda: sleeper.state(leaver) in ("left", None))
        await expire(life_s)
        assert founder.view(leaver) is None and sleeper.view(leaver) is None


async def test_a_transient_member_is_not_waited_for(autojump_clock, tmp_path, life_s):
    async with open_world(tmp_path) as world:
        (founder,) = await world.realm(1)
        script = await world.join("script", founder, is_transient=True)
        await script.stop()
        await expire(life_s)
        assert founder.membership.members() == []


@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_forgotten_member_is_not_listed_or_dialed_until_it_returns(
    autojump_clock, tmp_path, life_s, has_expired
):
    async with open_world(tmp_path) as world:
        founder, other, gone = await world.realm(3)
        with pytest.raises(ValueError, match="is connected"):
            founder.membership.forget(gone.id)
        await gone.stop()
        await trio.sleep(life_s + 20 if has_expired else 1)
        founder.membership.forget(gone.id)
        with pytest.raises(PeerNotFoundError, match="lists no member"):
            founder.membership.forget(gone.id)
        await founder.restart()
        await meet(founder, other)
        await expire(life_s)
        assert founder.view(gone) is None and other.state(gone) == "down"
        assert not founder.membership.counters().get("probes") and founder.host.dial_failure(gone.id) is None
        await gone.start()
        await meet(founder, gone)
        await gone.stop()
        await expire(life_s)
        assert founder.state(gone) == "down"


async def test_a_removed_member_leaves_the_book(autojump_clock, tmp_path, life_s):
    async with open_world(tmp_path) as world:
        admin, sensor = await world.realm(2, is_governed=True)
        await sensor.stop()
        await expire(life_s)
        await admin.membership.governance.remove(sensor.id)
        assert admin.membership.members() == [] and admin.events[-1] == ("removed", sensor.id)
        await admin.restart()
        assert admin.membership.members() == []


async def test_a_founder_that_has_lost_all_addresses_says_so(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        founder, other = await world.realm(2, is_governed=True)
        await other.stop()
        await founder.stop()
        for name in ("realm.book", "realm.cbor"):
            (founder.folder / name).unlink()
        await founder.start()
        assert "knows the address of none" in founder.problems
        await meet(founder, await other.start())
        assert not founder.problems


async def test_a_damaged_book_is_moved_aside_and_the_records_still_lead_back(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        founder, other = await world.realm(2)
        await founder.stop()
        path = founder.folder / "realm.book"
        path.write_bytes(path.read_bytes()[:-3])
        await founder.start()
        assert founder.view(other) and (founder.folder / "realm.book.corrupt").exists()


@pytest.mark.parametrize("off_s", [300, -300, DAY, -3 * DAY, 3650 * DAY, -WALL_S])
async def test_a_wrong_clock_hides_no_offer_before_or_after_it_is_set(autojump_clock, tmp_path, off_s):
    async with open_world(tmp_path) as world:
        (right,) = await world.realm(1)
        wrong = await world.join("wrong", right, clock_off_s=off_s)
        for name in ("before", "after", "after a restart"):
            for each in (right, wrong):
                each.membership.set_services([ServiceOffer(name, "g")])
                each.membership.set_groups([TopicGroup(name, "g")])
            await trio.sleep(10)
            for each in (right, wrong):
                assert set(each.membership.offers.offers(name)) == {right.id, wrong.id}
                assert set(each.membership.offers.readers(TopicGroup(name, "g"))) == {right.id, wrong.id}
                assert "expired" not in dict(each.events) and not each.problems
            wrong.clock_off_s = 0
            await trio.sleep(20)
            if name == "after":
                await wrong.restart()


async def test_a_last_seen_of_1970_is_corrected_when_the_clock_is_set(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        (founder,) = await world.realm(1)
        device = await world.join("device", founder, clock_off_s=-WALL_S)
        await founder.stop()
        stopped_s = WALL_S + trio.current_time()
        await trio.sleep(60)
        device.clock_off_s = 0
        await trio.sleep(20)
        assert device.view(founder).last_seen_s == pytest.approx(stopped_s, abs=1)


@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_restored_node_with_lower_numbers_is_heard_and_is_no_clone(
    autojump_clock, tmp_path, life_s, has_expired
):
    async with open_world(tmp_path) as world:
        founder, device = await world.realm(2)
        await device.stop()
        restored = await world.clone(device)
        device.clock_off_s = 100 * DAY
        await device.start()
        await meet(founder, device)
        highest = founder.view(device).seq
        await device.stop()
        await trio.sleep(life_s + 20 if has_expired else 1)
        restored.clock_off_s = -WALL_S
        await restored.start()
        await trio.sleep(2)
        assert founder.view(device).addrs == (restored.addr,) and founder.view(device).seq > highest
        await trio.sleep(120)
        assert not founder.problems and not restored.problems


async def test_restarts_and_new_addresses_raise_no_alarm(autojump_clock, tmp_path, caplog):
    async with open_world(tmp_path) as world:
        *others, moving = await world.realm(3)
        for number in range(12):
            await moving.stop()
            moving.addr, moving.clock_off_s = None, world.rng.choice([0, DAY, -DAY, -WALL_S])
            if number % 2:
                (moving.folder / "realm.book").unlink()
            await moving.start()
            await trio.sleep(5)
            assert "identity" not in "".join(each.problems for each in (*others, moving))
        assert "identity" not in caplog.text


@pytest.mark.parametrize("copy_is", ["alike", "in 1970", "a snapshot of the memory"])
async def test_a_clone_is_named_where_it_matters_until_it_is_stopped(
    autojump_clock, tmp_path, caplog, monkeypatch, copy_is
):
    async with open_world(tmp_path) as world:
        hub, original = await world.realm(2)
        await trio.sleep(10)
        copy = await world.clone(original)
        copy.clock_off_s = -WALL_S if copy_is == "in 1970" else 0
        if copy_is == "a snapshot of the memory":
            twin = CloneWatch(Random(0))
            twin._run = original.membership._table._own_record._clones._run
            monkeypatch.setattr("dep2p.node.realm.membership.CloneWatch", lambda rng: twin)
        await copy.start()
        knowing = [hub, original, copy]
        await until(lambda: all("dep2p id --renew" in each.problems for each in knowing), timeout_s=180)
        assert copy.addr.partition("/p2p/")[0] in original.problems and original.id in hub.problems
        await trio.sleep(QUIET_S + 20)
        assert "identity" in original.problems
        assert caplog.text.count("with the identity of the member") == 1
        assert caplog.text.count("this node's identity") == len(knowing) - 1
        await copy.stop()
        await trio.sleep(QUIET_S + 30)
        assert not hub.problems and not original.problems
        (loss,) = LossRecord(original.folder).unacknowledged
        assert "ran with this identity" in loss.text and not LossRecord(hub.folder).unacknowledged
