"""Tells live subscriptions of messages that never reached this node, by comparing counts with their authors.

An author numbers its messages over all topics, so a gap in the numbers proves nothing. A *source* is an author together
with a topic or pattern of this node, and its `Heard` counts what has come. A source goes through these states:

- *Quiet*: nothing suggests a loss.
- *Doubtful* (in `_doubtful`): its numbers have a gap, or its author or this node's hub is back after an outage.
- *Asked*: a round has taken it, and `_compare` asks the author how many messages of the range were for this topic. If
  the author is busy, the source is doubtful again. If the author is gone, the range is compared with the next one.
- *Settling*: gossip gets time to bring the rest. What is missing then reaches each subscription as a `Lagged`.

This node also answers as an author, and as a hub it passes on the questions of members that are not the author's
neighbours.

Invariants:

- A round ends before the next begins, so a source has at most one comparison at a time.
- Each author in `_passed` has exactly one task, which sends its questions in batches, within the author's rate limit.
- A message counts as missed only by its author's count, and never while this node has paused its own reading.
- An author tells counts only to a member that may subscribe to the topic.
"""

import struct
import zlib
from collections import Counter
from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from dep2p.base.encoding.length_prefixed import LengthPrefixedDecoder, encode_length_prefixed
from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import matches
from dep2p.errors import Dep2pError, HandlerError, RateLimitedError
from dep2p.gossipsub.missed import Heard
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.topic import SharedTopic
from dep2p.node.realm.interface import MemberEvent
from dep2p.node.realm.membership import Membership
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId, peer_id_bytes, peer_id_from_bytes

PUBLISHED_NAME: Final = "$dep2p/published"
PUBLISHED_BY_NAME: Final = "$dep2p/published-by"
"""The same question for a hub to pass on, so that no connection to the author is needed."""
_PAIR: Final = struct.Struct(">QQ")
_AUTHORS_MAX: Final = 4_096
"""Authors that are followed for one topic or pattern."""
_REORDER_S: Final = 0.5
"""Seconds in which a gap may close by itself. The question follows so soon that a device's radio is still awake."""
_SETTLE_S: Final = 7.5
"""Further seconds in which gossip may still bring a message."""
_PAUSE_S: Final = 20.0
"""Seconds between two rounds. An author of several topics always has gaps, so it is asked only once per round."""
_ROUND_AUTHORS: Final = 64
_TIMEOUT_S: Final = 5.0
_ANSWERS_PER_S: Final = 2.0
_BATCH_MAX: Final = 512
_BATCH_BYTES_MAX: Final = 32_768
_BATCH_INTERVAL_S: Final = 1.0
"""Half of the author's rate, so that requests which the network bunches are not refused."""
_BATCH_WAIT_S: Final = 4.0
"""Less than the timeout, since a subscriber repeats its question only if it gets `_BUSY`."""
_BUSY: Final = b"\0"
"""The answer to a question whose turn did not come in time."""

_Source = tuple[SharedTopic, bytes]


class _PassedQuestion:
    """A question that waits for the next request to its author. Subscribers that ask the same share it."""

    def __init__(self) -> None:
        self.answer = _BUSY
        self.done = trio.Event()


class MissedMessages:
    """Both ends of the comparison, for one realm. Sets itself as `LocalReaders.on_heard`."""

    _nursery: trio.Nursery

    def __init__(self, messaging: Messaging, pubsub: PubSub, membership: Membership) -> None:
        self._messaging = messaging
        self._pubsub = pubsub
        self._membership = membership
        self._doubtful: dict[_Source, bool] = {}
        """The sources to compare, and whether their author was disconnected: its last messages leave no gap."""
        self._wake = Flag(trio.Event)
        self._passed: dict[PeerId, dict[bytes, _PassedQuestion]] = {}
        """The questions for each author: this node's own, and those that it passes on as a hub."""
        self._answering: set[PeerId] = set()
        """The members whose batch this author is counting."""
        self._counts: Counter[str] = Counter()
        self._has_hub = False
        pubsub.local.on_heard = self._heard

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        ends = (
            self._messaging.on_request(PUBLISHED_NAME, self._answer, concurrency=8, rate_per_s=_ANSWERS_PER_S),
            self._messaging.on_request(PUBLISHED_BY_NAME, self._pass_on, concurrency=_AUTHORS_MAX),
            self._membership.subscribe_verified(lambda connection: self._reconnected(connection.peer)),
            self._membership.subscribe(self._on_member),
            self._membership.topology.subscribe(self._on_topology),
        )
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await self._compare_in_rounds()
        finally:
            for end in ends:
                end()

    async def _compare_in_rounds(self) -> None:
        while True:
            if not self._doubtful:
                self._wake.clear()
                await self._wake.wait()
            async with trio.open_nursery() as nursery:
                for source in self._next_round():
                    nursery.start_soon(self._compare, *source, self._doubtful.pop(source))
            await trio.sleep(0 if len(self._doubtful) > len(self._next_round()) else _PAUSE_S)

    def _next_round(self) -> list[_Source]:
        authors = set(islice(dict.fromkeys(author for _, author in self._doubtful), _ROUND_AUTHORS))
        return [source for source in self._doubtful if source[1] in authors][:_BATCH_MAX]

    async def drain(self) -> None:
        """Do nothing."""
        await trio.lowlevel.checkpoint()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counts)

    def stats(self) -> dict[str, int]:
        """Return the number of comparisons that wait."""
        return {"waiting": len(self._doubtful)}

    def _heard(self, topic: SharedTopic, author: bytes, first: int, count: int) -> None:
        heard = topic.heard.get(author)
        if heard is None:
            if len(topic.heard) >= _AUTHORS_MAX:
                del topic.heard[next(iter(topic.heard))]
            heard = topic.heard[author] = Heard(first)
        if heard.add(first, count) and len(self._doubtful) < _AUTHORS_MAX:
            self._doubtful.setdefault((topic, author), False)
            self._wake.set()

    def _on_member(self, event: MemberEvent) -> None:
        """Doubt an author that is back. The news of a new one may come after its messages, and means no outage."""
        author, topics = peer_id_bytes(event.peer), self._pubsub.topics_by_name.values()
        heard = (topic.heard[author] for topic in topics if author in topic.heard)
        if event.kind in ("down", "left", "expired"):
            for each in heard:
                each.was_down = True
        elif event.kind == "up" and any(each.was_down for each in heard):
            self._reconnected(event.peer)

    def _on_topology(self, peer: PeerId) -> None:
        """Doubt every author when this node has a hub again after it had none."""
        had_hub, self._has_hub = self._has_hub, bool(self._membership.topology.hubs())
        if self._membership.topology.hubs() == (peer,) or (self._has_hub and not had_hub):
            for topic in self._pubsub.topics_by_name.values():
                for author in list(topic.heard)[: _AUTHORS_MAX - len(self._doubtful)]:
                    self._doubtful[topic, author] = True
                    topic.heard[author].was_cut_off |= not had_hub
                    self._wake.set()

    def _reconnected(self, peer: PeerId) -> None:
        author = peer_id_bytes(peer)
        for topic in self._pubsub.topics_by_name.values():
            if author in topic.heard and len(self._doubtful) < _AUTHORS_MAX:
                self._doubtful[topic, author] = True
                self._wake.set()

    async def _compare(self, topic: SharedTopic, author: bytes, was_disconnected: bool) -> None:
        heard, peer = topic.heard.get(author), peer_id_from_bytes(author)
        if heard is None:
            return
        heard.had_outage |= was_disconnected
        try:
            heard.close_range((await self._ask(peer, topic.name, 1, 0))[1] if was_disconnected else 0)
            was_disconnected = False
            await trio.sleep(_REORDER_S)
            await self._pubsub.joined.holds.wait_until_reading()
            is_settled = heard.is_whole or topic.is_over
            published = 0 if is_settled else (await self._ask(peer, topic.name, heard.checked + 1, heard.fence))[0]
        except RateLimitedError:
            if not topic.is_over:
                self._doubtful[topic, author] = was_disconnected or self._doubtful.get((topic, author), False)
            return
        except Dep2pError, struct.error:  # it is gone again: the range is compared with the next
            if not (heard.was_cut_off and self._membership.topology.hubs()):
                return
            heard.failures += 1
            if heard.failures == 1:  # the way to it may not have been ready
                self._doubtful[topic, author] = True
            elif heard.failures == 2 and self._membership.topology.is_expected_back(peer):
                self._counts["authors_lost_during_outage"] += 1
            return
        heard.was_cut_off, heard.failures = False, 0
        await trio.sleep(_SETTLE_S)
        await self._pubsub.joined.holds.wait_until_reading()
        # Other nodes do not forward what their validators refuse, so there a gap without an outage proves no loss.
        is_validated = any(matches(topic.name, name) for name in self._pubsub.validators.by_topic)
        is_loss = not is_validated or heard.had_outage or self._doubtful.get((topic, author))
        if missed := heard.settle(published if is_loss and not topic.is_over else 0):
            self._counts["dropped_in_transit"] += missed
            for subscription in topic.subscriptions:
                subscription.put_missed(missed)

    @property
    def _timeout_s(self) -> float:
        return self._membership.topology.timeout_s(_TIMEOUT_S, 3)

    async def _ask(self, peer: PeerId, name: str, low: int, high: int) -> tuple[int, int]:
        """Return the author's count for a range, and its last number."""
        question = _PAIR.pack(low, high) + name.encode()
        with suppress(RateLimitedError):
            return await self._ask_once(peer, question)
        # All subscribers notice the same outage at once, so each takes another moment of the round.
        await trio.sleep(_PAUSE_S * zlib.crc32(self._membership.rights.own.encode() + question) / 2**32)
        return await self._ask_once(peer, question)

    async def _ask_once(self, peer: PeerId, question: bytes) -> tuple[int, int]:
        if self._pubsub.is_neighbour(peer):
            answer = await self._ask_in_turn(peer, question, _BATCH_WAIT_S + self._timeout_s)
        else:
            answer = await self._ask_hubs(question, {"author": peer})
        if answer == _BUSY:
            raise RateLimitedError("too many questions wait for this author")
        count, last = _PAIR.unpack(answer)
        return count, last

    async def _ask_hubs(self, question: bytes, headers: dict[str, object]) -> bytes:
        """Return the author's answer through the first hub that gets one, or nothing."""
        # Just after a reconnection, pub/sub does not know the hub yet.
        for hub in self._pubsub.hubs.connected() or self._membership.topology.hubs():
            with suppress(Dep2pError):
                if answer := await self._messaging.request(
                    hub, PUBLISHED_BY_NAME, question, timeout_s=self._timeout_s, headers=headers
                ):
                    return answer
        return b""

    async def _pass_on(self, request: Request) -> bytes:
        name, _, _ = self._checked(request.peer, request.body)
        author = PeerId(str(request.headers.get("author")))
        if not self._pubsub.is_neighbour(author):
            is_last = "last" in request.headers or not self._pubsub.hubs.is_hub
            return b"" if is_last else await self._ask_hubs(request.body, {"author": author, "last": True})
        rights = self._membership.rights
        if rights.denial(rights.own, RightKind.SUBSCRIBE, name):  # the author would refuse the whole batch
            return b""
        return await self._ask_in_turn(author, request.body, _BATCH_WAIT_S)

    async def _ask_in_turn(self, author: PeerId, question: bytes, wait_s: float) -> bytes:
        if author not in self._passed:
            self._nursery.start_soon(self._ask_in_batches, author)
        waiting = self._passed.setdefault(author, {})
        passed = waiting.setdefault(question, _PassedQuestion())
        try:
            with trio.move_on_after(wait_s):
                await passed.done.wait()
        finally:
            if waiting.get(question) is passed:
                waiting.pop(question).done.set()
        return passed.answer

    async def _ask_in_batches(self, author: PeerId) -> None:
        """Ask all that wait in one request: a subscriber doubts all its topics at once, and so does a whole fleet."""
        size = _BATCH_MAX
        while waiting := self._passed[author]:
            questions = list(islice(waiting, size))
            answers = await self._ask_author(author, questions)
            # One denied topic fails a whole batch.
            if not answers and not self._pubsub.hubs.is_hub:
                size = 1
            for question, answer in zip(questions, answers, strict=False):
                if passed := waiting.pop(question, None):
                    passed.answer = answer
                    passed.done.set()
            await trio.sleep(_BATCH_INTERVAL_S if size > 1 else 1 / _ANSWERS_PER_S)
        del self._passed[author]

    async def _ask_author(self, author: PeerId, questions: list[bytes]) -> list[bytes]:
        """Return the answers to the first questions. The others are to be asked again."""
        is_batch = len(questions) > 1
        body = b"".join(map(encode_length_prefixed, questions))[:_BATCH_BYTES_MAX] if is_batch else questions[0]
        try:
            answers = await self._messaging.request(
                author, PUBLISHED_NAME, body, timeout_s=self._timeout_s, headers={"batch": True} if is_batch else None
            )
        except RateLimitedError:
            return []
        except Dep2pError as error:
            if is_batch and isinstance(error, HandlerError) and not self._pubsub.hubs.is_hub:
                return []
            return [b""] * len(questions)
        return [answers[at : at + _PAIR.size] for at in range(0, len(answers), _PAIR.size)[: len(questions)]]

    async def _answer(self, request: Request) -> bytes:
        peer = request.peer
        if "batch" not in request.headers:
            return await self._count(peer, request.body)
        if peer in self._answering:
            return b""
        self._answering.add(peer)
        try:
            questions = LengthPrefixedDecoder(_BATCH_BYTES_MAX).feed(request.body[:_BATCH_BYTES_MAX])[:_BATCH_MAX]
            checked, log = [self._checked(peer, question) for question in questions], self._pubsub.published
            counts = log.count_first(checked)
            # Only a hub gets all answers whatever they cost.
            while len(counts) < len(checked) and peer in self._pubsub.hubs.connected():
                await trio.lowlevel.checkpoint()
                counts += log.count_first(checked[len(counts) :])
            return b"".join(_PAIR.pack(count, log.last) for count in counts)
        finally:
            self._answering.remove(peer)

    async def _count(self, peer: PeerId, question: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        (name, low, high), log = self._checked(peer, question), self._pubsub.published
        return _PAIR.pack(log.count(name, low, high) if low <= high else 0, log.last)

    def _checked(self, peer: PeerId, question: bytes) -> tuple[str, int, int]:
        """Return the topic and the range of a question. Raises HandlerError."""
        try:
            (low, high), name = _PAIR.unpack_from(question), question[_PAIR.size :].decode()
        except struct.error, UnicodeDecodeError:
            raise HandlerError("the request is two numbers of 8 bytes and a topic in UTF-8") from None
        if len(name) > self._pubsub.params.topic_bytes_max:
            raise HandlerError("the topic is too long")
        if denial := self._membership.rights.denial(peer, RightKind.SUBSCRIBE, name):
            raise HandlerError(str(denial))
        return name, low, high
