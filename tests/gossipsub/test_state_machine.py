"""Arbitrary sequences of events: nothing but documented errors, and what must hold after each of them."""

import random
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from dep2p.base.topic_patterns import matches
from dep2p.errors import MessageTooLargeError, NoPeersSubscribedError, RateLimitedError, TooManyTopicsError
from dep2p.gossipsub.effects import Deliver, Effect, Validate
from dep2p.gossipsub.events import ConfigureTopic, Event, Join, JoinMatching, Publish, Validated, Verdict
from dep2p.gossipsub.scoring.params import hardening_scores, standard_scores
from dep2p.gossipsub.scoring.peer_gater import GaterParams
from tests.effort import examples
from tests.gossipsub.hostile import PEERS, some_event, some_rpc
from tests.gossipsub.network import make_router, peer
from tests.gossipsub.state_machine_setup import SMALL, check, check_effects

DOCUMENTED = (MessageTooLargeError, NoPeersSubscribedError, RateLimitedError, TooManyTopicsError, ValueError)


class RouterMachine(RuleBasedStateMachine):
    """Time only goes forward; everything else is up to the world."""

    @initialize(
        seed=st.integers(0, 1 << 32),
        scores=st.sampled_from([None, standard_scores(), hardening_scores()]),
        gated=st.booleans(),
        external=st.booleans(),
        tracing=st.booleans(),
        patterns=st.booleans(),
    )
    def start(self, seed: int, scores: Any, gated: bool, external: bool, tracing: bool, patterns: bool) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.delivered: dict[bytes, int] = {}
        self.tickets: list[int] = []
        self.router = make_router(
            params=SMALL,
            scores=scores,
            gater=GaterParams() if gated else None,
            is_external=external,
            tracing=tracing,
            patterns=patterns,
        )

    def feed(self, event: Event) -> None:
        try:
            effects = self.router.handle(event, self.now)
        except DOCUMENTED:
            named = Publish | Join | JoinMatching | ConfigureTopic  # by the app: a name may be a malformed pattern
            assert isinstance(event, named), "only these may be refused"
            assert self.router.handle(Validated(0, Verdict.ACCEPT), self.now) == [], "a refusal leaves nothing behind"
            return
        self.take(effects)

    def take(self, effects: list[Effect]) -> None:
        check_effects(self.router, effects)
        self.tickets += [effect.ticket for effect in effects if isinstance(effect, Validate)]
        for effect in effects:
            if isinstance(effect, Deliver):
                assert any(matches(name, effect.message.topic) for name in self.router.topics())

    @rule(count=st.integers(1, 30))
    def events(self, count: int) -> None:
        for _ in range(count):
            self.feed(some_event(self.rng))

    @rule(verdict=st.sampled_from(list(Verdict)))
    def verdict(self, verdict: Verdict) -> None:
        if self.tickets:
            self.feed(Validated(self.tickets.pop(self.rng.randrange(len(self.tickets))), verdict))

    @rule(number=st.integers(1, PEERS - 1), count=st.integers(1, 40))
    def flood(self, number: int, count: int) -> None:
        for _ in range(count):
            self.take(self.router.receive(peer(number), some_rpc(self.rng), self.now))

    @rule(step_s=st.sampled_from([0.0, 0.01, 0.5, 1.0, 3.0, 70.0, 4_000.0]))
    def wait(self, step_s: float) -> None:
        until = self.now + step_s
        for _ in range(100):
            deadline = self.router.next_deadline()
            if deadline is None or deadline > until:
                break
            self.now = max(self.now, deadline)
            self.take(self.router.on_deadline(self.now))
        self.now = until

    @rule()
    def early_deadline_does_nothing(self) -> None:
        deadline = self.router.next_deadline()
        if deadline is not None and deadline > self.now:
            assert self.router.on_deadline(self.now) == []

    @invariant()
    def holds(self) -> None:
        if hasattr(self, "router"):
            check(self.router)


RouterMachine.TestCase.settings = settings(max_examples=examples(40), stateful_step_count=25, deadline=None)
TestRouterMachine = RouterMachine.TestCase
