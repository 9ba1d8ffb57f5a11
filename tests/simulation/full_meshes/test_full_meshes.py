"""`python -m tests.simulation.full_meshes --seed N` prints the plan of a seed that fails here."""

import contextlib

import pytest
import trio

from dep2p.gossipsub.scoring.score import PeerScorer
from tests.simulation.full_meshes.plan import MeshPlan, mesh_plan_of
from tests.simulation.full_meshes.play import MeshPlay, simulate_meshes
from tests.simulation.plan import Plan, Step
from tests.simulation.real import RealWorld


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", [*range(20), pytest.param(69, marks=pytest.mark.pinned)])
def test_no_honest_member_is_shut_out(seed):
    play = simulate_meshes(mesh_plan_of(seed))
    assert play.breaches() == []
    assert play.owed > 300


@pytest.mark.long
def test_the_plans_notice_members_that_are_scored_like_strangers(monkeypatch):
    connect = PeerScorer.connect
    monkeypatch.setattr(PeerScorer, "connect", lambda scorer, peer, ips, is_member: connect(scorer, peer, ips))
    assert "bad score" in {each.kind for each in simulate_meshes(mesh_plan_of(0)).breaches()}


class HubRestarts(MeshPlay):
    async def target_of(self, step):
        """Return one of the members that are hubs now."""
        hubs = [each for each, (client, _, _) in self._running.items() if await self._is_hub(client)]
        return sorted(hubs)[step.machine % len(hubs)]

    async def _is_hub(self, client):
        return (await client.realms())[0].member_kind == "hub"


@pytest.mark.real
@pytest.mark.long
async def test_fifteen_daemons_lose_no_publish_through_ten_restarts_of_hubs(tmp_path):
    steps = tuple(Step(6, ("stop", "kill")[turn // 2 % 2], turn, lasts_s=(turn + 1) / 2) for turn in range(10))
    play = HubRestarts(MeshPlan(Plan(0, "crowd", machines=15, hubs=15, steps=steps)))
    async with trio.open_nursery() as nursery, contextlib.aclosing(RealWorld(tmp_path, nursery, 15)) as world:
        await play.run(world)
    breaches = play.breaches()
    print(f"{len(breaches)} breaches, {play.owed} deliveries owed")
    assert breaches == []
    assert play.owed > 1_000
