"""Three days of a hub that remembers 5,000 members, while short runs, workers and subscribers come and go."""

from functools import partial
from importlib import import_module
from random import Random

import pytest
import trio

from dep2p.testing import run_seeded
from tests.fast_loop import fast_loop
from tests.node.realm.absent_crowds_setup import greet, is_settled, read
from tests.node.realm.crowd import DEVICE, ENDED_RUN, Crowd, identities
from tests.simulation.previous_release import PACKAGE, previous_daemon

STORED, RUNS, DAYS = 5_000, 150, 3
ROUND_S = DAYS * 86_400 / RUNS
WORKERS, SUBSCRIBERS = ("worker-1", "worker-2"), ("subscriber-1", "subscriber-2")


def open_previous_hub(crowd):
    previous_daemon()
    release, host = import_module(PACKAGE), crowd.network.host(crowd.identity("hub"))
    crowd.realm.save(crowd.root / "team.realm")
    realm, identity = (
        release.Realm.from_psk_file(crowd.root / "team.realm"),
        release.Identity(host.identity.private_seed),
    )
    return release.Node.open(realm, host=host, identity=identity, data_dir=crowd.root / "hub")


class Days:
    def __init__(self, crowd, hub, nursery):
        self.crowd, self.hub, self.nursery, self.rng = crowd, hub, nursery, Random(1)
        self.switches, self.got = {}, {name: [] for name in SUBSCRIBERS}
        self.kept, self.good_receipts, self.open_receipts = [], 0, 0

    async def start(self, name):
        program = partial(read, self.got[name]) if name in self.got else greet
        self.switches[name] = await self.crowd.start(self.nursery, name, self.hub, program, leaf=True)

    async def change_members(self):
        """Bring back who is away, and switch off a worker and perhaps a subscriber until the next round."""
        for name in (*WORKERS, *SUBSCRIBERS):
            if name not in self.switches:
                await self.start(name)
        await trio.sleep(60)
        away = [self.rng.choice(WORKERS), *([self.rng.choice(SUBSCRIBERS)] if self.rng.random() < 0.5 else [])]
        for name in away:
            await self.switches.pop(name)()
        await trio.sleep(self.rng.choice([1, 60]))

    async def publish(self, node, body):
        published = await node.publish_reliably("orders", body, ttl_s=3_500)
        if await is_settled(published):
            assert all(body in each for each in self.got.values()), f"the good receipt of {body} is false"
            self.good_receipts += 1
        else:
            assert not self.switches.keys() >= self.got.keys(), f"{body} has no receipt, and nobody is away"
            self.open_receipts += 1

    async def play_round(self, number):
        await self.change_members()
        async with self.crowd.short_run(self.hub) as run:
            assert await run.request_any("greet", "run", response_type=str, timeout_s=30) == "hello run"
            await self.publish(run, b"run %d" % number)
        if number % 10 == 0:
            await self.play_publisher(b"kept %d" % number)

    async def play_publisher(self, body):
        """A full member with a disk publishes when all that neighbours have merely told it is old, and delivers."""
        async with self.crowd.open("publisher", self.hub) as publisher:
            await trio.sleep(1_300)
            await self.publish(publisher, body)
            self.kept.append(body)
            await self.change_members()
        publisher.host.kill()


async def play(root, is_hub_old):
    crowd = Crowd(root)
    ended = STORED // 20 if is_hub_old else STORED // 2  # a hub of 0.9.0 sorts them all every three seconds
    crowd.store("hub", identities(STORED - ended), DEVICE)
    crowd.store("hub", identities(ended), ENDED_RUN)
    async with open_previous_hub(crowd) if is_hub_old else crowd.open("hub") as hub, trio.open_nursery() as nursery:
        assert len(hub.members()) == STORED
        days, began_s = Days(crowd, hub, nursery), trio.current_time()
        for number in range(RUNS):
            await days.play_round(number)
            await trio.sleep_until(began_s + (number + 1) * ROUND_S)
        nursery.cancel_scope.cancel()
    return days


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("is_hub_old", [False, True], ids=["this-release", "previous-release"])
def test_each_call_finds_its_worker_and_each_good_receipt_is_true(tmp_path, is_hub_old):
    with fast_loop():
        days = run_seeded(play, tmp_path, is_hub_old)
    print(
        f"{RUNS} calls answered; {days.good_receipts} good receipts, {days.open_receipts} waiting for an absent reader"
    )
    assert min(days.good_receipts, days.open_receipts) > RUNS // 5
    for name, got in days.got.items():
        assert [each for each in got if each in days.kept] == days.kept, name
