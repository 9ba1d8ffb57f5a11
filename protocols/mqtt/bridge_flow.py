"""Decides what a bridge sends next, and which message the other broker will never take.

A message leaves only when the other broker has acknowledged it, or when it is itself refused. Many brokers just close
the connection or stay silent, for a bad message as for a spent quota. So without a reason code, a message counts as
refused only if it has failed several times, and then fails again right after two later ones, the witnesses, have
passed. During an outage or with a spent quota no witness passes, and with a very low quota only one.

The last message of a topic is also the last to arrive: an acknowledgement counts only when all earlier messages of its
topic have theirs, so the next connection repeats whatever has overtaken a discarded message.
"""

import math
from collections import Counter, deque
from collections.abc import Callable
from enum import Enum, auto
from itertools import islice
from typing import Final
from zlib import crc32

from cachetools import FIFOCache
from msgspec import Struct

from dep2p.protocols.mqtt.packets import PACKET_ID_MAX

_FAILURES_BEFORE_WITNESS: Final = 3
_WITNESSES: Final = 2
_GATHER_S: Final = 1.0
"""The time for the session to offer candidates for a witness."""
_RATE_SHARE: Final = 0.8
_FIRST_RATE_MIN: Final = 10.0
_RATE_DOUBLES_S: Final = 300.0
_BURST_S: Final = 0.05
_OBJECT_BYTES: Final = 160
_BARRED_S: Final = 600.0
_BARRED_MAX: Final = 1_024


class BridgeEnding(Enum):
    """What the end of a connection says about the messages in flight."""

    UNRELATED = auto()
    QUOTA = auto()
    CLOSED = auto()
    UNANSWERED = auto()
    BAD_MESSAGE = auto()


class _PublishIdentity(Struct, frozen=True):
    packet_id: int
    topic_crc: int
    size_bytes: int


class BridgePublish(Struct, eq=False):
    """A PUBLISH for the other broker. At QoS 0, its packet id is 0."""

    packet_id: int
    topic: bytes
    data: bytes
    echo: bytes = b""
    """Its digest, if the other broker will send it back."""
    is_answered: bool = False

    @property
    def plain_bytes(self) -> int:
        """Its memory, unless a backlog accounts for it."""
        return 0 if self.packet_id else len(self.data) + len(self.topic) + _OBJECT_BYTES

    @property
    def identity(self) -> _PublishIdentity:
        """What stays the same when it is sent again."""
        return _PublishIdentity(self.packet_id, crc32(self.topic), len(self.data))


class _Suspect(Struct):
    """The first unacknowledged message of connections that have failed."""

    identity: _PublishIdentity
    failures: int = 0
    failed_witnesses: list[bytes] = []
    """Their topics."""
    verdict: str = ""


class _RefusedTopic(Struct, frozen=True):
    size_bytes: int
    barred_until: float


class BridgeHistory:
    """What a bridge has learnt from its earlier connections."""

    def __init__(self, rate_max: float = math.inf) -> None:
        self._rate_max = rate_max
        self._rate = math.inf
        self._slowed_at = 0.0
        self.suspect: _Suspect | None = None
        self.refused_topics: FIFOCache[bytes, _RefusedTopic] = FIFOCache(_BARRED_MAX)
        """Each verdict costs several connections, so a topic that keeps getting them is not tried for a while."""

    def rate(self, now: float) -> float:
        """Return the publishes a second that may be sent."""
        doublings = min(32, max(0, now - self._slowed_at) // _RATE_DOUBLES_S)
        return min(self._rate_max, math.ldexp(self._rate, int(doublings)))

    def slow_down(self, taken_per_s: int, now: float) -> None:
        """Stay below the rate at which the other broker has last taken messages."""
        self._rate = max(1.0, _RATE_SHARE * min(self.rate(now), max(_FIRST_RATE_MIN, taken_per_s)))
        self._slowed_at = now

    def refusal_of(self, publish: BridgePublish, now: float) -> str:
        """Return why a message need not be tried, or ""."""
        if self.suspect is not None and self.suspect.verdict and self.suspect.identity == publish.identity:
            verdict, self.suspect = self.suspect.verdict, None
            return verdict
        known = self.refused_topics.get(publish.topic)
        if known is not None and now < known.barred_until and len(publish.data) >= known.size_bytes:
            return "not tried, since the other broker keeps refusing messages of this topic and size"
        return ""


class BridgeFlow:
    """The outgoing messages of one connection."""

    def __init__(self, history: BridgeHistory, settle: Callable[[int, str], None]) -> None:
        """``settle`` gets the packet id of each message that is done, and why it is refused or ""."""
        self._history = history
        self._settle = settle
        self._queue: deque[BridgePublish] = deque()
        self._in_flight: dict[int, BridgePublish] = {}
        self._unsettled: dict[bytes, deque[BridgePublish]] = {}
        self._window = PACKET_ID_MAX if history.suspect is None else 1
        self._witness: BridgePublish | None = None
        self._passed_witnesses: list[BridgePublish] = []
        self._taken_at: deque[float] = deque()
        """When the acknowledgements of the last second came."""
        self._next_at = -math.inf
        self.window_max: int = PACKET_ID_MAX
        self.plain_bytes: int = 0
        """The size of the waiting messages of QoS 0."""
        self.has_progress: bool = False

    @property
    def _is_witnessed(self) -> bool:
        return len(self._passed_witnesses) >= _WITNESSES

    @property
    def oldest(self) -> BridgePublish | None:
        """The first message that awaits its acknowledgement."""
        return next(iter(self._in_flight.values()), None)

    @property
    def due_at(self) -> float:
        """When `take` has a message."""
        has_room = len(self._in_flight) < min(self._window, self.window_max)
        return self._next_at if self._queue and has_room else math.inf

    def add(self, publish: BridgePublish, now: float) -> None:
        """Queue a message."""
        if self._needs_witness(publish):
            self._next_at = now + _GATHER_S
        self._queue.append(publish)
        self.plain_bytes += publish.plain_bytes

    def _needs_witness(self, publish: BridgePublish) -> bool:
        """Every other connection tries the suspect itself, in case all the others are the bad ones."""
        suspect = self._history.suspect
        if suspect is None:
            return False
        has_enough_evidence = suspect.verdict or self._is_witnessed
        if has_enough_evidence or suspect.identity != publish.identity:
            return False
        return suspect.failures >= _FAILURES_BEFORE_WITNESS and suspect.failures % 2 == 1

    def _choose_witness(self) -> BridgePublish | None:
        """Prefer a small message of a topic that has not failed. If only one is like that, it goes twice."""
        assert self._history.suspect is not None
        failed = Counter([self._queue[0].topic, *self._history.suspect.failed_witnesses])
        later = (each for each in islice(self._queue, 1, None) if each.packet_id)

        def rank(each: BridgePublish) -> tuple[int, bool, int]:
            return failed[each.topic], each in self._passed_witnesses, len(each.data).bit_length()

        return min(later, key=rank, default=None)

    def _witness_answered(self, witness: BridgePublish, refusal: str) -> None:
        self._witness = None
        if not refusal:
            self._passed_witnesses.append(witness)
            has_overtaken = witness is not next(each for each in self._queue if each.topic == witness.topic)
            is_needed_again = not self._is_witnessed and self._choose_witness() is witness
            if has_overtaken or is_needed_again:
                return
        self._queue.remove(witness)
        self._settle(witness.packet_id, refusal)

    def take(self, now: float) -> BridgePublish | None:
        """Return the message to send now."""
        while self.due_at <= now:
            publish = self._queue[0]
            if publish.packet_id and (refusal := self._history.refusal_of(publish, now)):
                self._settle(self._queue.popleft().packet_id, refusal)
                continue
            if self._needs_witness(publish) and (witness := self._choose_witness()) is not None:
                publish = self._witness = witness
            elif publish.packet_id:
                self._unsettled.setdefault(publish.topic, deque()).append(self._queue.popleft())
            else:
                self.plain_bytes -= self._queue.popleft().plain_bytes
            if publish.packet_id:
                self._in_flight[publish.packet_id] = publish
            self._next_at = max(self._next_at, now - _BURST_S) + 1 / self._history.rate(now)
            return publish
        return None

    def answered(self, packet_id: int, refusal: str, now: float) -> None:
        """Take an acknowledgement, or a refusal that concerns only its message."""
        if (publish := self._in_flight.pop(packet_id, None)) is None:
            return
        self.has_progress = True
        if publish is self._witness:
            self._witness_answered(publish, refusal)
            return
        self._history.suspect, self._passed_witnesses = None, []
        self._window += 1
        publish.is_answered, line = True, self._unsettled[publish.topic]
        if refusal:
            line.remove(publish)
            self._settle(packet_id, refusal)
        else:
            self._note_taken(publish, now)
        while line and line[0].is_answered:
            self._settle(line.popleft().packet_id, "")
        if not line:
            del self._unsettled[publish.topic]

    def _note_taken(self, publish: BridgePublish, now: float) -> None:
        self._taken_at.append(now)
        while self._taken_at[0] <= now - 1:
            self._taken_at.popleft()
        known = self._history.refused_topics.get(publish.topic)
        if known is not None and len(publish.data) >= known.size_bytes:
            del self._history.refused_topics[publish.topic]

    def end(self, ending: BridgeEnding, why: str, now: float) -> None:
        """Learn from the end of the connection."""
        history, oldest, is_alone = self._history, self.oldest, len(self._in_flight) == 1
        is_throttled = ending is BridgeEnding.QUOTA or (ending is BridgeEnding.UNANSWERED and not is_alone)
        if is_throttled and self._taken_at:
            history.slow_down(len(self._taken_at), now)
        if oldest is None or ending is BridgeEnding.UNRELATED:
            return
        suspect = history.suspect
        if suspect is None or (suspect.identity != oldest.identity and oldest is not self._witness):
            suspect = history.suspect = _Suspect(oldest.identity)
        if ending is BridgeEnding.QUOTA:
            suspect.failures = 0
            return
        suspect.failures += 1
        if oldest is self._witness:
            suspect.failed_witnesses = [*suspect.failed_witnesses[-_BARRED_MAX:], oldest.topic]
        elif ending is BridgeEnding.BAD_MESSAGE and self._window == 1:
            suspect.verdict = why
        elif self._is_witnessed:
            suspect.verdict = f"the other broker takes other messages, but not this one: {why}"
            until = now + _BARRED_S if oldest.topic in history.refused_topics else -math.inf
            history.refused_topics[oldest.topic] = _RefusedTopic(len(oldest.data), until)
