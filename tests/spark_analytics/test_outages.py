"""The outages of a site whose link to its hub keeps breaking."""

import pandas as pd

from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.metrics import outages

SITE, HUB = 1, 2


def flapping(count, every_us):
    kinds = [KIND_CODES["add_peer"], KIND_CODES["remove_peer"]] * count + [KIND_CODES["add_peer"]]
    changes = pd.DataFrame(
        {"node_id": node, "peer_id": peer, "run": 0, "realm_id": 0, "seq": seq, "t": seq * every_us // 2, "k": kind}
        for node, peer in ((SITE, HUB), (HUB, SITE))
        for seq, kind in enumerate(kinds)
    )
    runs = pd.DataFrame({"node_id": [SITE, HUB], "run": 0, "first_t": 0, "last_t": count * every_us})
    observed = runs.assign(known_t=0, first_seq=0, last_seq=len(kinds))
    return outages.outages_of(changes, runs.assign(stopped=False, is_gone=False), observed, pd.DataFrame())


def test_a_loss_counts_once_when_a_link_breaks_twice_in_a_second():
    found = flapping(2, 400_000)
    costs = pd.DataFrame({"outage": found["outage"][:1], "lost": 5})
    assert outages.with_costs(found, costs)["lost"].tolist() == [5, 0, 0, 0]


def test_the_work_grows_with_the_outages_and_not_with_their_square(monkeypatch):
    reads = []

    def counted(outage, name):
        reads.append(name)
        return object.__getattribute__(outage, name)

    def work(count):
        reads.clear()
        assert len(flapping(count, 300_000_000)) == 2 * count
        return len(reads)

    monkeypatch.setattr(outages._Outage, "__getattribute__", counted)
    assert work(300) < 20 * work(30)
