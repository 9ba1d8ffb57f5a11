"""When each node was of no use to the others: down, stalled, or running without any connection.

A node also loses its last connection when its only neighbour has an outage. That outage is then the *cause* of both.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, fields
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import pandas as pd

from dep2p.spark_analytics.ingest.screen import T_END_US
from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.blame import OutageSpans
from dep2p.spark_analytics.kernels.partials import mixed
from dep2p.spark_analytics.metrics.runs import CLOSING_US
from dep2p.spark_analytics.metrics.topics import SETUP_US

CUT_OFF, DOWN, STALLED = "cut-off", "down", "stalled"
NOTICE_US: Final = 60_000_000
"""How long a node may take to notice that a connection is dead."""
_REDIAL_US: Final = 120_000_000
"""How long it may take to reach a neighbour that is back."""
_RUN: Final = ["node_id", "run"]


@dataclass(slots=True)
class _Outage:
    node_id: int
    kind: str
    begin: int
    end: int
    is_over: bool
    peer_id: int = 0
    """The neighbour that a cut-off node had last."""
    outage: int = 0
    cause: int = 0


class _Timeline:
    """The outages of a node, in the order of their beginnings. A flapping link has thousands in a month."""

    def __init__(self) -> None:
        self._outages: list[_Outage] = []
        self._latest_ends: list[int] = []

    def append(self, outage: _Outage) -> None:
        self._outages.append(outage)
        self._latest_ends.append(max([outage.end, *self._latest_ends[-1:]]))

    def near(self, t: int) -> list[_Outage]:
        """Return at least those that are close enough to a time to explain what happens then."""
        margin_us = max(NOTICE_US, SETUP_US, CLOSING_US)
        first = bisect_left(self._latest_ends, t - margin_us)
        return self._outages[first : bisect_right(self._outages, t + margin_us, key=lambda each: each.begin)]

    def back_t(self, end: int) -> int:
        """Return when the node was up for long enough to be dialed, after an outage with this end."""
        for index in range(bisect_left(self._latest_ends, end), len(self._outages)):
            later = self._outages[index]
            if later.begin > end + NOTICE_US:
                break
            if later.kind != CUT_OFF and later.is_over:
                end = max(end, later.end)
        return end


class _Place(NamedTuple):
    """A node's place in the network. Its ``gateway`` is its first peer, which is usually its hub or relay."""

    gateway: int = 0
    dependants: int = 0
    """The number of nodes whose gateway it is."""
    neighbours: int = 0

    def is_more_central(self, other: "_Place") -> bool:
        return (self.dependants, self.neighbours) > (other.dependants, other.neighbours)


def outages_of(changes: pd.DataFrame, runs: pd.DataFrame, observed: pd.DataFrame, pauses: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each outage. ``outage`` is its id, and ``cause`` the same or that of its neighbour's outage."""
    links = changes[changes["k"].isin([KIND_CODES["add_peer"], KIND_CODES["remove_peer"]])]
    found = [*_downs(runs), *_cut_offs(links, runs, observed)]
    found += [_Outage(row.node_id, STALLED, row.begin, row.end, True) for row in pauses.itertuples() if row.is_reported]
    found.sort(key=lambda each: (each.node_id, each.begin, each.kind))
    of_node, taken = defaultdict[int, _Timeline](_Timeline), set[int]()
    for each in found:
        # In seconds, because each new fit of the clocks moves the time a little, and stored figures have these ids.
        parts = np.array([[each.node_id], [each.begin // 1_000_000], [(CUT_OFF, DOWN, STALLED).index(each.kind)]])
        each.outage = int(mixed(*parts)[0])
        while each.outage in taken:  # a link may break twice in a second
            each.outage += 1
        taken.add(each.outage)
        of_node[each.node_id].append(each)
    places = _places(links)
    for each in found:
        root = each
        while (deeper := _cause_of(root, of_node, places)) is not None:
            root = deeper
        each.cause = root.outage
    dtypes: dict[object, str] = {int: "int64", bool: "bool", str: "object"}
    types = {field.name: dtypes[field.type] for field in fields(_Outage)}
    return pd.DataFrame(found, columns=list(types)).astype(types)


def _places(links: pd.DataFrame) -> dict[int, _Place]:
    peers = links.sort_values(["run", "seq"]).groupby("node_id")["peer_id"]
    gateways, neighbours = peers.first().to_dict(), peers.nunique().to_dict()
    dependants = Counter(gateways.values())
    return {node: _Place(gateway, dependants[node], neighbours[node]) for node, gateway in gateways.items()}


def _downs(runs: pd.DataFrame) -> Iterator[_Outage]:
    for run, later in pairwise([*runs.sort_values(["node_id", "first_t"]).itertuples(), None]):
        assert run is not None
        if later is not None and later.node_id == run.node_id:
            yield _Outage(run.node_id, DOWN, run.last_t, later.first_t, True)
        elif run.stopped or run.is_gone:
            yield _Outage(run.node_id, DOWN, run.last_t, T_END_US, False)


def _cut_offs(links: pd.DataFrame, runs: pd.DataFrame, observed: pd.DataFrame) -> Iterator[_Outage]:
    """A node is not cut off before its first connection, nor where its trace does not show its connections."""
    links = links.sort_values("seq", kind="stable")
    events, of_run = links[["seq", "t", "k", "peer_id", "realm_id"]].to_numpy(np.int64), links.groupby(_RUN).indices
    node_end, last_peer = runs.groupby("node_id")["last_t"].max().to_dict(), dict[int, int]()
    for span in observed[observed["known_t"] >= 0].sort_values("first_t").itertuples():
        node, own = span.node_id, events[of_run.get((span.node_id, span.run), [])]
        connected, alone_t = set[tuple[int, int]](), span.known_t
        for _, t, k, peer, realm in own[(own[:, 0] >= span.first_seq) & (own[:, 0] <= span.last_seq)].tolist():
            if k == KIND_CODES["add_peer"]:
                if not connected and node in last_peer and t > alone_t:
                    yield _Outage(node, CUT_OFF, alone_t, t, True, last_peer[node])
                connected.add((peer, realm))
                last_peer[node] = peer
            elif (peer, realm) in connected:
                connected.remove((peer, realm))
                last_peer[node], alone_t = peer, t
        if not connected and node in last_peer and span.last_t - alone_t > CLOSING_US:
            yield _Outage(node, CUT_OFF, alone_t, span.last_t, span.last_t < node_end[node], last_peer[node])


def _cause_of(outage: _Outage, of_node: defaultdict[int, _Timeline], places: dict[int, _Place]) -> _Outage | None:
    """Of two nodes that have lost each other, the more central one is the cause: it has lost all its neighbours."""
    if outage.kind != CUT_OFF:
        return None
    for own in of_node[outage.node_id].near(outage.begin):
        # After a power cut, the neighbours dial again only when they notice that the old connection is dead.
        is_aftermath = own.begin <= outage.begin <= own.end + SETUP_US and outage.end <= own.end + NOTICE_US
        if own.kind != CUT_OFF and is_aftermath:
            return own
    place = places[outage.node_id]
    for peer in (outage.peer_id, place.gateway):  # a relayed connection may outlast that to its relay
        is_peer_central = places.get(peer, _Place()).is_more_central(place)
        for other in of_node[peer].near(outage.begin):
            lead_us = NOTICE_US if other.kind == CUT_OFF else CLOSING_US
            begins_within = other.begin - lead_us <= outage.begin <= other.end + CLOSING_US
            may_be_cause = is_peer_central or (other.kind != CUT_OFF and peer == outage.peer_id)
            if begins_within and may_be_cause and outage.end <= of_node[peer].back_t(other.end) + _REDIAL_US:
                return other
    return None


def outage_spans(outages: pd.DataFrame) -> OutageSpans:
    """Return the outages, and after them their margins: the time to notice one, and the time to rejoin the meshes."""
    rows = outages.assign(is_cut=outages["kind"] == CUT_OFF).sort_values(["is_cut", "begin", "outage"])
    node, cause, begin, end = (rows[name].to_numpy(np.int64) for name in ("node_id", "cause", "begin", "end"))
    is_own_cut = (rows["is_cut"] & rows["cause"].isin(rows.loc[rows["is_cut"], "outage"])).to_numpy()
    since = begin - np.where(is_own_cut, NOTICE_US, CLOSING_US)
    return OutageSpans(np.tile(node, 2), np.tile(cause, 2), np.append(begin, since), np.append(end, end + SETUP_US))


def with_costs(outages: pd.DataFrame, costs: pd.DataFrame) -> pd.DataFrame:
    """Add the deliveries that each outage has ``lost``, ``delayed`` and ``repeated``, and those still ``waiting``."""
    return outages.join(costs.set_index("outage").reindex(outages["outage"], fill_value=0).set_axis(outages.index))
