"""What `test_mesh.py` shares with other tests."""

from dep2p.gossipsub.events import (
    Join,
    RpcReceived,
    SetAppScore,
)
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.rpc import Rpc
from dep2p.gossipsub.scoring.params import standard_scores
from tests.gossipsub.network import connect, make_router, peer, run_until


class Neighbourhood:
    """A router with scores and peer exchange. Its peers, from 1 on, read ``t`` and ``u``, and are in no mesh yet."""

    def __init__(self, peers, *, joined="tu", outbound=(), seed=1, **params):
        params = GossipParams(px_send=True, graft_on_subscribe=False, **params)
        self.router, self.now = make_router(params=params, scores=standard_scores(), seed=seed), 0.0
        for topic in joined:
            self.handle(Join(topic))
        for number in range(1, peers + 1):
            connect(self.router, number, 0.0, "t", "u", outbound=number in outbound)

    def handle(self, event):
        return self.router.handle(event, self.now)

    def receive(self, number, **fields):
        return self.handle(RpcReceived(peer(number), Rpc(**fields)))

    def graft(self, *numbers):
        return [effect for number in numbers for effect in self.receive(number, graft=("t",))]

    def score(self, number, score):
        self.handle(SetAppScore(peer(number), score))

    def wait(self, seconds):
        self.now += seconds
        return run_until(self.router, self.now)

    def mesh(self, topic="t"):
        return {number for number in range(30) if peer(number) in self.router.mesh(topic)}
