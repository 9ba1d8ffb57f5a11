"""The pure cores of a realm's nodes, with links between them, under a virtual clock."""

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from random import Random

from dep2p.identity import Identity
from dep2p.protocols.realm.keys import derive_keys
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.ledger.effects import AdmissionEffect, LinkBroken, RealmTime, SealEnvelopes, SendLedger
from dep2p.protocols.realm.ledger.entries import NEVER_MS, EntryContent, LedgerEntry, MemberCertificate, sign_entry
from dep2p.protocols.realm.ledger.messages import LedgerMessage
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, CERTIFICATE_LIFE_S, LedgerSigner, checked_charter
from dep2p.protocols.realm.ledger.witnesses import WitnessRule
from dep2p.types import PeerId, RealmId

WALL_MS = 1_700_000_000_000


@cache
def identity(number: int) -> Identity:
    return Identity(number.to_bytes(32, "big"))


def peer(number: int) -> PeerId:
    return identity(number).peer_id


AUTHORITY = identity(1_000_000)
CHARTER = sign_entry(checked_charter([AUTHORITY.peer_id], 1, CERTIFICATE_LIFE_S), 0, RealmId(""), [])


@dataclass
class Wire:
    """One link, and the messages on their way to each end."""

    ends: tuple[int, int]
    waiting: dict[int, deque[LedgerMessage]] = field(default_factory=dict[int, deque[LedgerMessage]])

    def other(self, end: int) -> int:
        return sum(self.ends) - end


class World:
    """Node 0 is the founder. A governed realm has no other member at first."""

    def __init__(self, count: int, *, is_governed: bool, seed: int = 0, rule: WitnessRule | None = None) -> None:
        self._rule = rule
        self.charter_id = CHARTER.id if is_governed else None
        self.keys = derive_keys(bytes(range(32)), self.charter_id)
        self.rng = Random(seed)
        self.now = 0.0
        self.skews_ms = [0] * count
        self.nodes = [self._core(number) for number in range(count)]
        self.wires: dict[int, Wire] = {}
        self._numbers = itertools.count(1)
        if is_governed:
            first = self.entry(MemberCertificate(peer(0), 1, ADMIN_GRANT, 0, NEVER_MS), AUTHORITY)
            self.nodes[0].ledger.restore([CHARTER, first])
            self.act(0, lambda _: None)

    def _core(self, node: int) -> RealmAdmission:
        return RealmAdmission(identity(node), self.keys, self.charter_id, self.rng, self._rule)

    def time(self, node: int) -> RealmTime:
        return RealmTime(self.now, WALL_MS + int(self.now * 1000) + self.skews_ms[node])

    def entry(self, content: EntryContent, *signers: Identity) -> LedgerEntry:
        return sign_entry(content, WALL_MS, self.keys.realm_id, signers)

    def perform(self, node: int, effects: Sequence[AdmissionEffect]) -> None:
        self.nodes[node].check_invariants()
        for effect in effects:
            assert not isinstance(effect, LinkBroken), effect
            if isinstance(effect, SendLedger):
                wire = self.wires[effect.link]
                wire.waiting[wire.other(node)].append(effect.message)
        for effect in effects:
            if isinstance(effect, SealEnvelopes):
                self.perform(node, self.nodes[node].sealed(effect.draft, effect.draft.sign(), self.time(node)))

    def act(self, node: int, act: Callable[[LedgerSigner], object]) -> None:
        try:
            act(self.nodes[node].signer(self.time(node)))
        finally:
            self.perform(node, self.nodes[node].signed(self.time(node)))

    def connect(self, a: int, b: int) -> int:
        link = next(self._numbers)
        self.wires[link] = Wire((a, b), {a: deque(), b: deque()})
        for own, other in ((a, b), (b, a)):
            self.perform(own, self.nodes[own].opened(link, peer(other), self.time(own), is_dialed=own == a))
        return link

    def cut(self, link: int) -> None:
        for end in self.wires.pop(link).ends:
            self.nodes[end].closed(link)

    def restart(self, node: int) -> None:
        for link in [link for link, wire in self.wires.items() if node in wire.ends]:
            self.cut(link)
        before, self.nodes[node] = self.nodes[node], self._core(node)
        self.nodes[node].restore(before.ledger.entries.values(), before.keyring.keys.values(), self.time(node))
        assert self.nodes[node].ledger.summary == before.ledger.summary, "a stored ledger loads as it was"
        if before.leaf is not None:
            self.nodes[node].become_leaf()
        self.perform(node, self.nodes[node].settle(self.time(node)))

    def deliver(self, link: int, end: int) -> None:
        self.perform(end, self.nodes[end].received(link, self.wires[link].waiting[end].popleft(), self.time(end)))

    def busy(self) -> list[tuple[int, int]]:
        return [(link, end) for link, wire in self.wires.items() for end in wire.ends if wire.waiting[end]]

    def flush(self, *links: int) -> None:
        """Deliver all messages, or only those of these links."""
        for _ in range(200):
            busy = [(link, end) for link, end in self.busy() if link in links or not links]
            if not busy:
                return
            for link, end in busy:
                while self.wires[link].waiting[end]:
                    self.deliver(link, end)
        raise AssertionError("the nodes never stop talking")

    def wait(self, seconds: float) -> None:
        self.now += seconds
        for node, core in enumerate(self.nodes):
            self.perform(node, core.settle(self.time(node)))
            core.check_expiry(self.time(node))
            assert core.next_deadline(self.time(node)) > self.now, "a shell would spin"

    def wake(self, node: int) -> None:
        """Wait until the node's next deadline, as its shell does."""
        self.wait(self.nodes[node].next_deadline(self.time(node)) - self.now)

    def calm(self) -> None:
        """Deliver all messages for 30 s."""
        self.flush()
        for _ in range(3):
            self.wait(10.0)
            self.flush()

    def is_admitted(self, link: int) -> bool:
        return all(self.nodes[end].is_admitted(link) for end in self.wires[link].ends)
