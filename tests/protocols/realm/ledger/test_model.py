"""A model of a realm. DEP2P_TEST_REALM_SEEDS=0:10000 runs seeds, DEP2P_TEST_REALM_MEMBERS=1000 that size.

Six nodes act, partition, restart, have wrong clocks, and get old entries again in any order. Removed nodes go on, and
forge what their keys allow. The model reads the raw entries that a node holds, not its indexes.
"""

import math
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, lru_cache
from random import Random

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from dep2p.errors import GovernanceError
from dep2p.identity import verify
from dep2p.protocols.realm import member_record
from dep2p.protocols.realm.keys import RealmKeys
from dep2p.protocols.realm.ledger import admission, changes, entries, keyring
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.ledger.effects import AdmissionEffect, LedgerChanged, SendLedger
from dep2p.protocols.realm.ledger.entries import NEVER_MS, MemberCertificate, MemberGrant, MemberRemoval, RealmEpoch
from dep2p.protocols.realm.ledger.messages import LedgerEntries, LedgerKeys
from dep2p.protocols.realm.ledger.signer import LedgerSigner
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.realm.member_record import LIFE_MS, MemberRecord, SealedRecord, seal_record, with_mac_of
from dep2p.protocols.realm.record_store import Applied, RecordStore
from dep2p.protocols.rights.roles import Role
from dep2p.types import PeerId
from tests.effort import examples
from tests.protocols.realm.ledger.world import AUTHORITY, WALL_MS, World, identity, peer

NODES, ADMINS, INVENTED = 6, 3, 99
GRACE_S = 600.0
ROLES = (Role.MEMBER, Role.READER, Role.RELAY)
SEEDS = range(*map(int, os.environ.get("DEP2P_TEST_REALM_SEEDS", f"0:{examples(60)}").split(":")))


@pytest.fixture(autouse=True)
def nodes_share_their_arithmetic(monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes decode and verify the same bytes."""
    monkeypatch.setattr(admission, "decode_entry", lru_cache(4_096)(entries.decode_entry))
    for module in (entries, member_record):
        monkeypatch.setattr(module, "verify", lru_cache(4_096)(verify))


@cache
def record_of(node: int, keys: RealmKeys) -> SealedRecord:
    return seal_record(MemberRecord(peer(node), (), 1, WALL_MS, WALL_MS + LIFE_MS), keys, identity(node).sign)


class Model(World):
    """Each step takes two numbers from 0 to 5."""

    def __init__(self, *, is_governed: bool, seed: int) -> None:
        self.seen: dict[bytes, entries.LedgerEntry] = {}
        self.targets: set[int] = set()
        self.gone: set[int] = set()
        """The nodes that the founder has removed. The founder stays, so these removals can never be void."""
        self.learned: list[set[PeerId]] = [set() for _ in range(NODES)]
        self.in_use: dict[int, bytes] = {}
        self.replaced: list[dict[bytes, float]] = [{} for _ in range(NODES)]
        super().__init__(NODES, is_governed=is_governed, seed=seed)

        def found(signer: LedgerSigner) -> None:
            signer.remove([], "", first=[] if is_governed else [peer(0)])
            for node in range(1, NODES):
                role = Role.ADMIN if node < ADMINS else Role.MEMBER
                signer.admit(peer(node), MemberTerms(role=role), authority=AUTHORITY)

        self.act(0, found)
        for node in range(NODES):
            self.connect(node, (node + 1) % NODES)
        self.flush()

    def perform(self, node: int, effects: Sequence[AdmissionEffect]) -> None:
        super().perform(node, effects)
        core = self.nodes[node]
        held = core.ledger.entries.values()
        removals = [(each.signer, each.content.peer) for each in held if isinstance(each.content, MemberRemoval)]
        self.learned[node].update(target for signer, target in removals if signer in (peer(0), AUTHORITY.peer_id))
        out = self.learned[node] | {target for _, target in removals}
        for link, wire in self.wires.items() if out else ():
            if node in wire.ends and peer(wire.other(node)) in out:
                assert not core.admits(link) and not core.grant_of(peer(wire.other(node))), "a removed node is admitted"
                sent = [each.message for each in effects if isinstance(each, SendLedger) and each.link == link]
                assert not any(isinstance(each, LedgerKeys) for each in sent), "a removed node gets keys"
        if any(isinstance(each, LedgerChanged) for each in effects):
            self._check_change(node, out)

    def _check_change(self, node: int, out: set[PeerId]) -> None:
        core = self.nodes[node]
        self.seen.update(core.ledger.entries)
        key = core.keyring.member_keys(self.now)[0]
        self.replaced[node][self.in_use.get(node, key)] = self.now
        self.replaced[node].pop(key, None)
        self.in_use[node] = key
        contents = {each.id: each.content for each in core.ledger.entries.values()}
        for member in range(ADMINS, NODES):
            own = {i: c for i, c in contents.items() if isinstance(c, MemberCertificate) and c.peer == peer(member)}
            if (grant := core.grant_of(peer(member))) is not None:
                last = [c for i, c in own.items() if not any(i in other.kept for other in own.values())]
                heads = [each for each in last if each.number > 1] or last
                assert grant.role is max((each.grant.role for each in heads), key=ROLES.index), "wrong terms count"
        if core.keyring.current is not None:
            key_id = core.keyring.current.id
            holders = {peer(each) for each in self.gone if key_id in self.nodes[each].keyring.keys}
            assert not holders & out & self.learned[node], "a removed node has the key in use"

    def takes_record(self, node: int, author: int, member_key: bytes) -> bool:
        store, core = RecordStore(peer(node), self.keys, records_max=NODES), self.nodes[node]
        store.follow_ledger(core.keyring.member_keys(self.now), core.takes_records_of)
        sealed = with_mac_of(record_of(author, self.keys), replace(self.keys, member_key=member_key))
        return isinstance(store.offer(sealed.envelope, self.now), Applied)

    def inject(self, node: int, entry: entries.LedgerEntry) -> None:
        for link, wire in self.wires.items():
            if node in wire.ends:
                self.perform(node, self.nodes[node].received(link, LedgerEntries((entry.encoded,)), self.time(node)))
                self.perform(node, self.nodes[node].settle(self.time(node)))
                return

    # Steps

    def remove(self, a: int, b: int) -> None:
        # Two admins of an open realm that remove each other split it: test_state.py has that case.
        admin = a % ADMINS
        if admin < b and peer(b) not in self.nodes[admin].ledger.removals:
            self.targets.add(b)
            self.gone |= {b} if admin == 0 else set()
            self.act(admin, lambda signer: signer.remove([peer(b)], "", authority=None if admin else AUTHORITY))

    def rotate(self, a: int, _: int) -> None:
        self.act(a % ADMINS, LedgerSigner.rotate)

    def change_role(self, a: int, b: int) -> None:
        terms = MemberTerms(role=self.rng.choice(ROLES))
        self.act(a % ADMINS, lambda signer: signer.admit(peer(ADMINS + b % (NODES - ADMINS)), terms))

    def dial(self, a: int, b: int) -> None:
        if a != b and not any({a, b} == set(wire.ends) for wire in self.wires.values()):
            self.connect(a, b)

    def partition(self, a: int, b: int) -> None:
        for link in [link for link, wire in self.wires.items() if len({a, b} & set(wire.ends)) == 1]:
            self.cut(link)

    def reboot(self, a: int, _: int) -> None:
        self.restart(a)

    def deliver_some(self, a: int, _: int) -> None:
        for _ in range(1 + 6 * a):
            if busy := self.busy():
                self.deliver(*self.rng.choice(busy))

    def pass_time(self, a: int, _: int) -> None:
        self.wait((1.0, 4.0, 10.0, 599.0, 601.0, 90_000.0)[a])

    def set_clock(self, a: int, b: int) -> None:
        self.skews_ms[a] = (0, 1_000, -120_000, 120_000, -900_000, 900_000)[b]

    def replay(self, a: int, _: int) -> None:
        for entry in self.rng.sample(list(self.seen.values())[-8:], 3):
            self.inject(a, entry)

    def forge(self, a: int, b: int) -> None:
        # Only the founder removes node 1, so no other admin lists a forged entry as kept.
        if 1 in self.gone:
            grant = MemberGrant("", Role.MEMBER, Role.MEMBER.rights)
            victim = self.rng.randrange(0 if self.charter_id else ADMINS, NODES)
            contents = (
                MemberCertificate(peer(INVENTED), 1, grant, 0, NEVER_MS),
                MemberRemoval(peer(victim), 1, "forged"),
                RealmEpoch(1_000, self.rng.randbytes(16), self.nodes[0].ledger.exclusions),
            )
            self.inject(a, self.entry(contents[b % 3], identity(1)))

    def offer_records(self, a: int, b: int) -> None:
        if peer(b) in self.learned[a]:
            assert not self.takes_record(a, b, self.in_use[a]), "a removed node's record counts"
        for key, since in list(self.replaced[a].items())[-2:]:
            assert self.now < since + GRACE_S or not self.takes_record(a, b, key), "an old key outlives its grace"

    def step(self, name: str, a: int, b: int) -> None:
        with suppress(GovernanceError):  # a node that knows of its removal signs nothing
            getattr(self, name)(a, b)

    def heal(self) -> None:
        """With the network back, the remaining members talk within 30 s, far less than the grace."""
        members = [node for node in range(NODES) if node not in self.targets]
        for node in range(1, NODES):
            self.dial(0, node)
        self.calm()
        founder = self.nodes[0]
        for link, wire in self.wires.items():
            assert self.is_admitted(link) or not set(wire.ends) <= set(members), "a remaining member has no access"
        for node in members:
            core = self.nodes[node]
            assert core.ledger.summary == founder.ledger.summary, "the ledgers differ"
            assert core.keyring.current and founder.keyring.current, "a remaining member has no key"
            assert core.keyring.current.id == founder.keyring.current.id
            assert not node or self.takes_record(0, node, self.in_use[node])
            assert not any(core.grant_of(peer(each)) for each in (*self.gone, INVENTED)), "a forged member is in"
        self._check_change(0, self.learned[0])


_RARE = "remove rotate change_role partition reboot set_clock replay forge offer_records".split()
STEPS = _RARE + ["dial", "deliver_some", "pass_time"] * 2


def run(seed: int) -> None:
    rng = Random(seed)
    model = Model(is_governed=bool(seed % 2), seed=seed)
    try:
        for _ in range(30):
            model.step(rng.choice(STEPS), rng.randrange(NODES), rng.randrange(NODES))
        model.heal()
    except AssertionError as error:
        error.add_note(f"DEP2P_TEST_REALM_SEEDS={seed}:{seed + 1}")
        raise


@pytest.mark.timeout(120 + len(SEEDS))
def test_removed_members_stay_out_and_the_others_keep_their_access() -> None:
    for seed in SEEDS:
        run(seed)


class Machine(RuleBasedStateMachine):
    """The same steps by Hypothesis, which shrinks a failing run."""

    model: Model

    @initialize(is_governed=st.booleans())
    def found(self, is_governed: bool) -> None:
        self.model = Model(is_governed=is_governed, seed=0)

    @rule(name=st.sampled_from([*STEPS, "heal"]), a=st.integers(0, NODES - 1), b=st.integers(0, NODES - 1))
    def step(self, name: str, a: int, b: int) -> None:
        if name == "heal":
            self.model.heal()
        else:
            self.model.step(name, a, b)


@pytest.mark.long
def test_the_same_holds_for_the_steps_that_hypothesis_chooses() -> None:
    options = settings(
        max_examples=examples(20),
        stateful_step_count=30,
        deadline=None,
        derandomize=True,
        suppress_health_check=[HealthCheck.too_slow],
    )
    run_machine: Callable[..., None] = run_state_machine_as_test
    run_machine(Machine, settings=options)


def _newest_epoch(ledger: RealmLedger) -> bytes | None:
    return next(iter(ledger.ranked_epochs()), None)


def _arrival(ledger: RealmLedger, entry: entries.LedgerEntry, _: MemberCertificate) -> tuple[bool, int, int, bytes]:
    return False, 0, list(ledger.entries).index(entry.id), entry.id


def _nothing_void(*_: object) -> list[bytes]:
    return []


def _yes(*_: object) -> bool:
    return True


MUTANTS: dict[str, tuple[object, str, object, str]] = {
    "no epoch check": (RealmLedger, "current_epoch", _newest_epoch, "has the key in use"),
    "no number check": (RealmLedger, "_rank", _arrival, "wrong terms count"),
    "the later of two changes stands": (changes, "HEADS_MAX", 1, "wrong terms count"),
    "grace unbounded": (keyring, "GRACE_S", math.inf, "outlives its grace"),
    "a thief's entries stay": (RealmLedger, "_end_signer", _nothing_void, "ledgers differ|forged|no access"),
    "any record counts": (RealmAdmission, "takes_records_of", _yes, "record counts"),
}


@pytest.mark.long_except("the later of two changes stands")
@pytest.mark.parametrize("name", MUTANTS)
def test_the_model_finds_a_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    target, attribute, value, symptom = MUTANTS[name]
    monkeypatch.setattr(target, attribute, value)
    with pytest.raises(AssertionError, match=symptom):
        for seed in range(300):
            run(seed)


def test_a_rotation_of_many_members_keeps_those_that_were_away_and_none_that_was_left_out() -> None:
    count = int(os.environ.get("DEP2P_TEST_REALM_MEMBERS", "100"))
    world = World(count, is_governed=False)
    left_out = range(3, count, 20)
    away = [node for node in range(1, count, 4)]
    up = [node for node in range(count) if node not in left_out and node not in away]

    def dial(nodes: Sequence[int]) -> Iterator[int]:
        for node in nodes:
            yield world.connect(node, world.rng.choice([each for each in up[1:] if each != node]))

    tree = [world.connect(node, up[at // 4]) for at, node in enumerate(up[1:])]
    refused = list(dial(left_out))
    world.act(0, lambda signer: signer.remove([*map(peer, left_out)], "", first=[*map(peer, range(count))]))
    world.calm()
    assert all(map(world.is_admitted, tree))
    key = world.nodes[0].keyring.current
    world.restart(0)  # the signer is off when the others come back
    back = list(dial(away))
    refused += map(world.connect, left_out, away, strict=False)
    world.calm()
    assert key and all(map(world.is_admitted, back)) and all(world.nodes[n].keyring.current == key for n in up + away)
    assert not any(world.nodes[end].admits(link) for link in refused for end in world.wires[link].ends)
    assert not any(world.nodes[node].keyring.keys for node in left_out)
