"""What a run's events have said that still holds. Each trace file restates it, so that it can be read alone."""

from collections.abc import Iterable
from typing import Self

from msgspec import Struct, field
from msgspec.structs import replace

from dep2p.traces import schema
from dep2p.traces.schema import RESTATED, TraceEvent
from dep2p.traces.schema import SCHEMA_VERSION as V

_Fact = schema.RealmEvent | schema.AddPeerEvent | schema.ReaderEvent


class StandingFacts(Struct):
    """``facts``: names, peers and subscriptions, by (realm, kind, subject). ``meshes``: by (realm, topic)."""

    facts: dict[tuple[str | None, str, str], _Fact] = field(default_factory=lambda: {})
    meshes: dict[tuple[str | None, str], frozenset[str]] = field(default_factory=lambda: {})

    def apply(self, event: TraceEvent) -> bool:
        """Update the state; return False for an event of a kind that changes nothing."""
        facts, meshes = self.facts, self.meshes
        match event:
            case schema.RealmEvent():
                facts[event.realm, "realm", ""] = event
            case schema.AddPeerEvent():
                facts[event.realm, "peer", event.peer] = event
            case schema.RemovePeerEvent():
                facts.pop((event.realm, "peer", event.peer), None)
                for key, peers in meshes.items():
                    if event.peer in peers and key[0] == event.realm:
                        meshes[key] = peers - {event.peer}
            case schema.ReaderEvent(state="open"):
                facts[event.realm, f"reader {event.consumer}", event.topic] = event
            case schema.ReaderEvent(state="closed"):
                facts.pop((event.realm, f"reader {event.consumer}", event.topic), None)
            case schema.JoinEvent():
                meshes.setdefault((event.realm, event.topic), frozenset())
            case schema.LeaveEvent():
                meshes.pop((event.realm, event.topic), None)
            case schema.GraftEvent() if (event.realm, event.topic) in meshes:
                meshes[event.realm, event.topic] |= {event.peer}
            case schema.PruneEvent() if (event.realm, event.topic) in meshes:
                meshes[event.realm, event.topic] -= {event.peer}
            case _:
                return False
        return True

    def forget(self, realm: str) -> None:
        """Remove everything about a realm that the node has left."""
        self.facts = {key: fact for key, fact in self.facts.items() if key[0] != realm}
        self.meshes = {key: peers for key, peers in self.meshes.items() if key[0] != realm}

    def after(self, events: Iterable[TraceEvent] = ()) -> Self:
        """Return a copy with these events applied."""
        state = replace(self, facts=dict(self.facts), meshes=dict(self.meshes))
        for event in events:
            state.apply(event)
        return state

    def restated(self, node: str, t_us: int, sample: float) -> list[TraceEvent]:
        """Return the events with which a file begins."""
        return [
            schema.DepthsEvent(V, node, 0, t_us, [], reason=RESTATED, sample=sample if sample < 1 else None),
            *(replace(fact, t=t_us, reason=RESTATED) for fact in self.facts.values()),
            *(
                schema.MeshEvent(V, node, 0, t_us, topic, sorted(peers), reason=RESTATED, realm=realm)
                for (realm, topic), peers in self.meshes.items()
            ),
        ]
