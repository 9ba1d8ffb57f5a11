"""Signatures in batches and the validators of apps, beside the tasks that receive."""

import inspect
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, Protocol

import trio
from cachetools import FIFOCache

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.errors import PublishRefusedError
from dep2p.gossipsub.events import Verdict
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders
from dep2p.gossipsub.rpc import RpcMessage as RouterMessage
from dep2p.gossipsub.signing.merkle_batch import BATCH_MAX
from dep2p.node.pubsub.access import TopicAccess
from dep2p.node.pubsub.types import TopicValidator, ValidatorVerdict
from dep2p.protocols.fairness.lines import PeerLines
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.pubsub")

IN_VALIDATOR: Final = ContextVar("in_validator", default=False)
"""Whether a validator is running. A publish that it makes must not queue behind the one that it is validating."""

_BATCH_COST: Final = 32
"""The work, counted in signatures, after which other tasks get a turn: some 2 ms."""
_PASSED_PER_STEP: Final = 64
"""Messages of whole batches that one step pays for: as many as a subscription gives out in a step."""
_ACCEPT: Final = Verdict.ACCEPT  # looking up a member of an enumeration costs as much as a small call
_SAY_INTERVAL_S: Final = 60.0
_SUSPECTS_MAX: Final = 1_024
_EARLY_ITEMS_MAX: Final = 4_096
_EARLY_BYTES_MAX: Final = 16 << 20
_COST_BYTES: Final = 16_384
"""Processing this many bytes costs about as much as checking one more signature."""


class Judge(Protocol):
    """The receiver of verdicts."""

    def judged(self, ticket: int, verdict: Verdict) -> None: ...
    def prolong(self, ticket: int) -> None: ...
    def received_all(self) -> None:
        """These were all verdicts of one batch."""
        ...


class Validator:
    """One validator of a topic, with its throttle."""

    __slots__ = ("_suspects", "concurrency", "fn", "running", "timeout_s")

    def __init__(self, fn: TopicValidator, concurrency: int, timeout_s: float) -> None:
        if concurrency < 1 or timeout_s <= 0:
            raise ValueError("a validator's concurrency must be at least 1 and its timeout_s above 0")
        if not callable(fn):
            raise ValueError(f"a validator must be callable, not {fn!r}")
        self.fn: TopicValidator = fn
        self.concurrency: int = concurrency
        self.timeout_s: float = timeout_s
        self.running: int = 0
        self._suspects: FIFOCache[PeerId | None, None] = FIFOCache(_SUSPECTS_MAX)
        """The authors whose last message it has rejected."""

    def has_room_for(self, message: TopicMessage) -> bool:
        """Whether another call may run. Half of the room is kept from the authors of invalid messages."""
        return self.running < (self.concurrency / 2 if message.sender in self._suspects else self.concurrency)

    def note(self, message: TopicMessage, verdict: Verdict) -> None:
        """Note a verdict in a realm. A member that forwards invalid messages is not graylisted, so those could crowd
        out all others."""
        if verdict is Verdict.REJECT:
            self._suspects[message.sender] = None
        elif verdict is _ACCEPT:
            self._suspects.pop(message.sender, None)


class JudgedReaders(Protocol):
    """This node's readers, as the validation uses them. `LocalReaders` implements it."""

    def public_message(self, message: RouterMessage, peer: PeerId | None, now: float) -> TopicMessage: ...
    def hear_unjudged(self, message: RouterMessage) -> None:
        """Note a neighbour's message that goes to validators."""


class Validation:
    """The messages that wait for a verdict.

    `put` never blocks; `run` is one task, and each running async validator is another.
    """

    def __init__(
        self,
        judge: Judge,
        counters: Counter[str],
        check_signature: Callable[[RouterMessage], str | None],
        readers: JudgedReaders,
        *,
        items_max: int,
        on_held: Callable[[bool], None],
        access: TopicAccess | None = None,
    ) -> None:
        """``on_held``: called with True when more than half of ``items_max`` is waiting, with False when few are
        left."""
        self._judge = judge
        self._counters = counters
        self._check_signature = check_signature
        self._readers = readers
        self._high = max(1, items_max // 2)
        self._low = items_max // 8
        self._on_held = on_held
        self._is_held = False
        self._items_max = max(1, items_max)
        self._say_at_s = float("-inf")
        self._waiting: PeerLines[tuple[int, RouterMessage, PeerId, bool]] = PeerLines()
        self._sleeper = Sleeper()
        self._nursery: trio.Nursery | None = None
        self._at_work = 0
        self._passed = 0
        """Messages of whole batches that have not been charged to a step yet."""
        self._few = 0
        """More of them, which are too few to be worth a wake-up."""
        self._drains = False
        """Set when a batch could not bypass the queues. The pause then lasts until they are empty; otherwise no batch
        of a burst ever could.
        """
        self._access = access
        self._early: list[tuple[int, RouterMessage, PeerId, float]] = []
        """Messages that wait for a certificate or a key, and the time since which they do."""
        self._early_bytes = 0
        self.by_topic: dict[str, list[Validator]] = {}

    def __len__(self) -> int:
        return len(self._waiting) + self._at_work + self._passed

    def put(self, ticket: int, message: RouterMessage, peer: PeerId, *, has_signature: bool) -> None:
        """Take a message for judgement, behind those of its peer and its author: peers take turns, and messages of one
        author keep their order.

        Above ``items_max`` of one peer, which one large RPC can bring, it is not judged. A whole batch may go above
        that: its sender does not know the bound, and is held back behind it.
        """
        waiting = len(self._waiting)
        share = self._items_max + BATCH_MAX if message.root else self._items_max
        if waiting >= share and self._waiting.waiting(peer) >= share:
            self._counters["messages_dropped_peer_over_share"] += 1
            self._say_dropped(peer)
            self._judge.judged(ticket, Verdict.THROTTLED)
            return
        self._waiting.put(peer, message.author or peer, (ticket, message, peer, has_signature))
        if not self._is_held and waiting + 1 + self._at_work + self._passed > self._high:
            self._is_held = True
            self._on_held(True)
        if self._sleeper.task is not None:
            self._sleeper.wake()

    def may_pass(self, message: RouterMessage) -> bool:
        """Whether the batch of this message needs no validator, and would overtake no message of its author."""
        if message.topic in self.by_topic:
            return False
        if self._waiting.has_author(message.author):
            self._drains = True
            return False
        return True

    def note_passed(self, count: int) -> None:
        """Count messages that passed the lines as if they waited, so that peers cannot outrun the readers here."""
        self._few += count
        if self._few < _PASSED_PER_STEP and self._few < self._high:
            return
        self._passed, self._few = self._passed + self._few, 0
        if not self._is_held and len(self) > self._high:
            self._is_held = True
            self._on_held(True)
        self._sleeper.wake()

    def _say_dropped(self, peer: PeerId) -> None:
        now = trio.current_time()
        if now >= self._say_at_s:
            self._say_at_s = now + _SAY_INTERVAL_S
            logger.warning(
                "%s sent over %d messages at once: the rest were dropped without validation; counted as "
                "pubsub_messages_dropped_peer_over_share, logged once in %.0f s",
                peer,
                self._items_max,
                _SAY_INTERVAL_S,
            )

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while True:
                if self._waiting or self._passed:
                    judged = self._one_batch()
                    self._passed = max(0, self._passed - _PASSED_PER_STEP + judged)
                    self._judge.received_all()
                    self._resume_if_low()
                    await trio.lowlevel.checkpoint()
                else:
                    await self._sleeper.wait()

    def _one_batch(self) -> int:
        """Validate the messages of one step; return their number."""
        cost = 0
        waiting = self._waiting
        count = left = len(waiting)  # a verdict adds nothing that this step could not leave to the next one
        while left and cost < _BATCH_COST:
            left -= 1
            ticket, message, peer, has_signature = waiting.take()
            cost += 1
            if has_signature:
                cost += len(message.data) // _COST_BYTES
                if self._check_signature(message) is not None:
                    self._counters["rejected_invalid_signature"] += 1
                    self._judge.judged(ticket, Verdict.BAD_SIGNATURE)
                    continue
            self._judge_signed(ticket, message, peer, None)
        return count - left

    def _judge_signed(self, ticket: int, message: RouterMessage, peer: PeerId, since_s: float | None) -> None:
        """Check rights, then run the validators. ``since_s`` is when a message that waits has arrived."""
        access = self._access
        if access is not None and (admission := access.admission(message, True)) != "admit":
            if admission == "wait":
                if self._keep_early(ticket, message, peer, since_s):
                    return
                admission = access.admission(message, False)
            # Not REJECT: the neighbour may not know of the change yet, and must not lose score for it.
            self._judge.judged(ticket, _ACCEPT if admission == "forward" else Verdict.IGNORE)
            return
        validators = self.by_topic.get(message.topic)
        if validators:
            self._readers.hear_unjudged(message)
            self._ask(ticket, message, peer, list(validators))
        else:
            self._judge.judged(ticket, _ACCEPT)

    def _keep_early(self, ticket: int, message: RouterMessage, peer: PeerId, since_s: float | None) -> bool:
        now = trio.current_time()
        since_s = now if since_s is None else since_s
        is_full = len(self._early) >= _EARLY_ITEMS_MAX or self._early_bytes >= _EARLY_BYTES_MAX
        if is_full or self._is_overdue(message, since_s, now):
            return False
        self._judge.prolong(ticket)
        self._early.append((ticket, message, peer, since_s))
        self._early_bytes += len(message.data) + message.headers.size_bytes
        return True

    def _is_overdue(self, message: RouterMessage, since_s: float, now: float) -> bool:
        return self._access is None or now >= since_s + self._access.wait_s(message)

    def rights_changed(self) -> None:
        """Judge by the new rights and keys from now on, the messages that came early first."""
        if self._access is not None:
            self._access.forget_answers()
        self.review_early(float("inf"))

    def review_early(self, now: float) -> None:
        """Judge the early messages again, in their order, if the wait of the oldest is over."""
        if self._early and self._is_overdue(self._early[0][1], self._early[0][3], now):
            early, self._early, self._early_bytes = self._early, [], 0
            for each in early:
                self._judge_signed(*each)
            self._judge.received_all()

    def _resume_if_low(self) -> None:
        self._drains = self._drains and bool(self._waiting)
        if self._is_held and len(self) <= self._low and not self._drains:
            self._is_held = False
            self._on_held(False)

    # Validators of apps

    async def judge_own(
        self, topic: str, body: bytes, sender: PeerId | None, headers: MessageHeaders = NO_HEADERS
    ) -> None:
        """Ask the topic's validators about a message before this node publishes it.

        It has no id and no seqno yet, and came from no neighbour. Raises PublishRefusedError unless all of them accept.
        """
        message = TopicMessage(topic, body, sender, None, b"", None, headers)
        for validator in list(self.by_topic.get(topic, ())):
            outside = IN_VALIDATOR.set(True)
            try:
                verdict = await self._call(message, validator)
            except Exception as error:
                logger.exception("a validator of topic %r failed: the publish is refused", topic)
                self._counters["validators_failed"] += 1
                raise PublishRefusedError(f"a validator of topic {topic!r} failed: nothing was sent") from error
            finally:
                IN_VALIDATOR.reset(outside)
            if verdict is not Verdict.ACCEPT:
                self._counters["publishes_refused_validator"] += 1
                raise PublishRefusedError(
                    f"a validator of topic {topic!r} said {verdict.name.lower()}: nothing was sent"
                )

    def _ask(self, ticket: int, message: RouterMessage, peer: PeerId, validators: list[Validator]) -> None:
        """Run sync validators inline; from the first async one on, continue in a separate task."""
        public = self._readers.public_message(message, peer, trio.current_time())
        for number, validator in enumerate(validators):
            try:
                answer = validator.fn(public)
            except Exception:
                logger.exception("a validator of topic %r failed: its message is ignored", message.topic)
                self._counters["validators_failed"] += 1
                self._judge.judged(ticket, Verdict.IGNORE)
                return
            if inspect.isawaitable(answer):
                if not validator.has_room_for(public) or self._nursery is None:
                    if inspect.iscoroutine(answer):
                        answer.close()
                    self._counters["validations_throttled"] += 1
                    self._judge.judged(ticket, Verdict.THROTTLED)
                    return
                validator.running += 1
                self._at_work += 1
                self._nursery.start_soon(
                    self._finish, ticket, message, public, answer, validator, validators[number + 1 :]
                )
                return
            verdict = _as_verdict(answer)
            if verdict is not Verdict.ACCEPT:
                self._judge.judged(ticket, verdict)
                return
        self._judge.judged(ticket, Verdict.ACCEPT)

    async def _finish(
        self,
        ticket: int,
        signed: RouterMessage,
        message: TopicMessage,
        answer: Awaitable[ValidatorVerdict],
        validator: Validator,
        following: list[Validator],
    ) -> None:
        verdict = Verdict.IGNORE
        try:
            verdict = await self._await_one(message, answer, validator)
            for other in following:
                if verdict is not Verdict.ACCEPT:
                    break
                verdict = await self._call(message, other)
        except Exception:
            logger.exception("a validator of topic %r failed: its message is ignored", message.topic)
            self._counters["validators_failed"] += 1
            verdict = Verdict.IGNORE
        finally:
            self._at_work -= 1
        if self._access is not None and self._access.admission(signed, False) != "admit":
            verdict = Verdict.IGNORE  # the author lost the right during validation
        self._judge.judged(ticket, verdict)
        self._judge.received_all()
        self._resume_if_low()

    async def _call(self, message: TopicMessage, validator: Validator) -> Verdict:
        answer = validator.fn(message)
        if not inspect.isawaitable(answer):
            return _as_verdict(answer)
        if not validator.has_room_for(message):
            if inspect.iscoroutine(answer):
                answer.close()
            self._counters["validations_throttled"] += 1
            return Verdict.THROTTLED
        validator.running += 1
        return await self._await_one(message, answer, validator)

    async def _await_one(
        self, message: TopicMessage, answer: Awaitable[ValidatorVerdict], validator: Validator
    ) -> Verdict:
        try:
            with trio.move_on_after(validator.timeout_s):
                verdict = _as_verdict(await answer)
                if self._access is not None:
                    validator.note(message, verdict)
                return verdict
        finally:
            validator.running -= 1
        self._counters["validations_timed_out"] += 1
        return Verdict.IGNORE


def _as_verdict(answer: object) -> Verdict:
    if answer is None or answer is True:
        return Verdict.ACCEPT
    if answer is False:
        return Verdict.REJECT
    if isinstance(answer, Verdict) and answer is not Verdict.BAD_SIGNATURE:
        return answer
    raise TypeError(f"a validator returned {answer!r}: it must return a Verdict, a bool or None")
