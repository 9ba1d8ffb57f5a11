"""What `test_delivery.py` shares with other tests."""

from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.scoring.params import ScoreParams
from tests.gossipsub.network import Network


def scenario(
    *,
    nodes: int = 50,
    messages: int = 20,
    loss: float = 0.0,
    seed: int = 3,
    params: GossipParams | None = None,
    scores: ScoreParams | None = None,
    size: int = 200,
) -> Network:
    network = Network(seed=seed, loss=loss)
    network.add(nodes, params, scores)
    network.link(16)
    network.join_all("t")
    network.run(4.0)
    for number in range(messages):
        network.publish(4 + number * 0.1, network.rng.randrange(nodes), "t", b"%d" % number + b"x" * size)
    network.run(4 + messages * 0.1 + 10)
    return network
