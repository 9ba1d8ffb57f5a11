"""A subscription that gets the retained values of its topics beside their live messages.

Live messages come from pub/sub, so they do not depend on a keeper. The subscription remembers the version of each
topic's value, and passes on only later ones. It can therefore ask the keepers again for what pub/sub did not bring.
"""

import logging
from collections.abc import Callable
from itertools import islice
from typing import Final, Self

import trio

from dep2p.base.concurrency.contained import run_contained
from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.topic_patterns import matcher
from dep2p.calls.topics import ReaderOptions
from dep2p.errors import Dep2pError, ProtocolError, PublishRefusedError, SealedContentError
from dep2p.errors.outside_text import one_line
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.last_values import TOPICS_MAX, Version, life_ms, stamp_of
from dep2p.node.history.retained.asking import CopyQuestions, DescribedCopies
from dep2p.node.history.retained.checks import (
    ROWS_PER_STEP,
    AuthorWatch,
    authentic,
    is_revoked,
    opened,
    parsed,
    stamp_max,
    wall_ms,
)
from dep2p.node.history.retained.unstored import UnstoredValues
from dep2p.node.pubsub.subscription import Subscription, SubscriptionOwner, arguments_of
from dep2p.protocols.capture.retained_wire import ReadValues, ValueRow, ValuesDescribed, ValuesPage
from dep2p.topic_types import CatchUp, CaughtUp, HistoryGap, Lagged, RetainedMessage, TopicMessage
from dep2p.types import PeerId, peer_id_bytes

_logger = logging.getLogger("dep2p.pubsub")

_SETTLE_S: Final = 2.0
"""The time for authors to learn of a subscription or a connection, and for a live message to arrive."""
_AGAIN_S: Final = 30.0
_LEAF_AGAIN_S: Final = 600.0
_RETRY_MAX_S: Final = 15.0
_OWN_POLL_S: Final = 1.0
_ROOM_POLL_MAX_S: Final = 0.25
_REFUSED: Final = "a retained value lacks its author's signature, or the author had no right to publish it"
_REVOKED: Final = "a retained value is withdrawn: its author had already lost the right to publish it"
_TOO_LARGE: Final = "a retained value exceeds this node's [limits] message_bytes_max"
_NO_VERSION: Final = (0, 0, b"")
_SEALED: Final = "a retained value is sealed with a key that this node lacks"

_Found = tuple[Version, RpcMessage, int, PeerId]
"""A value with its age in milliseconds, and its keeper."""


class RetainedSubscription(Subscription):
    """Without an ``owner`` it gets no live messages, and ends after `CaughtUp`."""

    lagged_total: int

    def __init__(
        self,
        questions: CopyQuestions,
        nursery: trio.Nursery,
        owner: SubscriptionOwner | None,
        buffer: ReaderOptions,
        start: CatchUp,
    ) -> None:
        super().__init__(owner or _NoTopic(), **arguments_of(buffer))
        keepers, topic = questions.keepers, questions.topic
        self._questions = questions
        self._keepers = keepers
        self._nursery = nursery
        self._topic = topic
        self._is_live = owner is not None
        self._is_wanted: Callable[[str], object] = matcher(topic)
        self._versions: dict[str, tuple[Version, bool, int]] = {}
        """The latest version of each topic, whether the program has a value for it, and its time in milliseconds."""
        self._is_resumed = bool(start.resume)
        """Whether the program may have values from an earlier subscription, so that it gets all removals."""
        self._watch = AuthorWatch(keepers)
        self._withdrawn: list[str] = []
        self._awaiting_key: dict[str, _Found] = {}
        self._tried_sealed: set[str] = set()
        """The values whose key is on its way, and the topics that had such a value when this read began."""
        self._cursors: dict[PeerId, tuple[int, int]] = {}
        """The run of each keeper, and the last change that was read."""
        self._is_caught_up = False
        self._is_view = start.keeps
        self._unstored = UnstoredValues(keepers)
        """Only a view takes a value back. Other subscribers never get a value after a later one."""
        self._is_confirmed: bool | None = None
        """What the last `CaughtUp` has said."""
        self._reading = trio.CancelScope()
        self._resting = trio.CancelScope()

    async def __aenter__(self) -> Self:
        copies = None if self._is_live else await self._describe()
        await super().__aenter__()
        self._nursery.start_soon(run_contained, lambda: self._run(copies), "a subscription to retained values")
        return self

    def close(self) -> None:
        self._reading.cancel()
        super().close()

    # Live messages

    def put(self, message: TopicMessage) -> None:
        stamp = stamp_of(message.headers)
        if stamp and stamp <= stamp_max() and message.sender is not None:
            version = (stamp, message.seqno or 0, peer_id_bytes(message.sender))
            if not self._advance(message.topic, version, bool(message.body), wall_ms()):
                self._outcomes.message_handled(message.id)
                return
            if self._is_view:
                self._unstored.note_live(message.topic, version, len(message.body))
        super().put(message)

    def put_all(self, messages: list[TopicMessage], size_bytes: int) -> None:
        for message in messages:
            self.put(message)

    def put_missed(self, count: int) -> None:
        super().put_missed(count)
        self._resting.cancel()  # a keeper may have what was missed

    def _count_lagged(self, message: TopicMessage) -> None:
        super()._count_lagged(message)
        known = self._versions.get(message.topic)
        if known is not None and known[0][0] == stamp_of(message.headers):  # the buffer has dropped the latest value
            self._versions[message.topic], self._cursors = ((known[0][0], 0, b""), True, 0), {}

    def _advance(self, topic: str, version: Version, has_value: bool, at_ms: int) -> bool:
        """Note a version; return whether it is later than all before."""
        known = self._versions.get(topic)
        if known is not None and known[0] >= version:
            return False
        if len(self._versions) >= TOPICS_MAX:
            self._versions = dict(islice(self._versions.items(), TOPICS_MAX // 16, None))
        self._versions[topic] = version, has_value, at_ms
        self._watch.authors.setdefault(version[2], None)
        return True

    # Stored values

    async def _run(self, copies: DescribedCopies | None) -> None:
        try:
            with self._reading:
                await (self._follow() if copies is None else self._read_all(copies))
        except Dep2pError as error:
            self.fail(error)
        finally:
            self.close()

    async def _follow(self) -> None:
        keepers, failures, is_settled = self._keepers, 0, False
        again_s = _LEAF_AGAIN_S if keepers.membership.topology.is_leaf else _AGAIN_S
        while True:
            changed, self._resting = keepers.changed, trio.CancelScope()
            self._withdraw_revoked()
            try:
                began_s = trio.current_time()
                await self._read_all(await self._describe_while_reading_own())
                if self._is_confirmed and await self._withdraw_unstored(began_s):
                    await self._read_all(await self._describe())
                self._remove_withdrawn()
            except Dep2pError as error:
                if not failures:
                    _logger.info("cannot read the retained values of %r: %s", self._topic, one_line(str(error)))
                keepers.counts["reads_failed"] += 1
                if self._is_caught_up or self._is_view:
                    self._report(is_confirmed=False)
                failures, is_settled = failures + 1, False
                await trio.sleep(min(failures / 4, _RETRY_MAX_S))
                continue
            with self._resting, trio.move_on_after((again_s if self._is_confirmed else _RETRY_MAX_S) * is_settled):
                await changed.wait()
            failures, is_settled = 0, not changed.is_set()
            await trio.sleep(_SETTLE_S)

    def _withdraw_revoked(self) -> None:
        """Forget the versions that keepers drop, so that the values which they replaced are delivered again."""
        authors, count = self._watch.changed(), 0
        for topic, (version, _, at_ms) in self._versions.items() if authors else ():
            if version[2] in authors and is_revoked(self._keepers, version[2], topic, at_ms):
                self._withdraw(topic)
                count += 1
        if count:
            self._put_notice(HistoryGap(count, _REVOKED))

    async def _withdraw_unstored(self, read_s: float) -> bool:
        """Forget the live versions whose writes have failed. Return whether there were any."""
        lost = [topic for topic in await self._unstored.take_lost(read_s) if topic in self._versions]
        for topic in lost:
            self._withdraw(topic)
        if lost:
            _logger.warning("no keeper has stored %d values of %r, so its view takes them back", len(lost), self._topic)
        return bool(lost)

    def _withdraw(self, topic: str) -> None:
        self._versions[topic], self._cursors = (_NO_VERSION, self._versions[topic][1], 0), {}
        self._withdrawn.append(topic)

    def _remove_withdrawn(self) -> None:
        """Deliver a removal for each withdrawn value that no keeper has replaced."""
        for topic in self._withdrawn:
            if self._versions.get(topic) == (_NO_VERSION, True, 0):
                self._versions[topic] = _NO_VERSION, False, 0
                super().put(RetainedMessage(topic, b"", None, None, b"", None, received_at_s=wall_ms() / 1_000))
        self._withdrawn.clear()

    async def _describe(self) -> DescribedCopies:
        is_awaited = not (self._is_caught_up or self._is_view)
        return await self._questions.describe(self._cursors, is_live=self._is_live, is_awaited=is_awaited)

    async def _describe_while_reading_own(self) -> DescribedCopies:
        """A reader that keeps its topic gets the stored values at once, and sees the progress of a long fetch."""
        if self._is_caught_up or not self._questions.keeps:
            return await self._describe()
        described: list[DescribedCopies] = []
        ended = trio.Event()

        async def describe() -> None:
            described.append(await self._describe())
            ended.set()

        await self._read_changes(self._questions.own())
        if self._versions:
            self._report(is_confirmed=False)
        with unwrap_single():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(describe)
                while not ended.is_set():
                    with trio.move_on_after(_OWN_POLL_S):
                        await ended.wait()
                    await self._read_changes(self._questions.own())
        return described[0]

    async def _read_all(self, copies: DescribedCopies) -> None:
        if copies.is_confirmed:
            self._unstored.note_keepers(copies.by_keeper)
        await self._read_changes(copies.by_keeper)
        self._is_caught_up = True
        self._report(is_confirmed=copies.is_confirmed and not self._awaiting_key)

    def _report(self, *, is_confirmed: bool) -> None:
        if is_confirmed != self._is_confirmed:
            self._is_confirmed = is_confirmed
            self._put_notice(CaughtUp(0, is_confirmed))

    async def _read_changes(self, copies: dict[PeerId, ValuesDescribed]) -> None:
        """Deliver what has changed. Equal copies are read once, and differing ones are merged first."""
        cursors = self._cursors
        by_digest: dict[int, PeerId] = {}
        for peer, copy in copies.items():
            if copy.digest not in by_digest or peer == self._keepers.own:
                by_digest[copy.digest] = peer
        self._tried_sealed, latest = set(self._awaiting_key), self._awaiting_key.copy()
        is_streaming = len(by_digest) == 1 and not self._is_caught_up
        for peer in by_digest.values():
            copy = copies[peer]
            run, after = cursors.get(peer, (0, 0))
            if (after := after if run == copy.run else 0) < copy.end:
                await self._read(peer, ReadValues(self._topic, copy.run, after), latest, is_streaming)
        if latest and self._is_caught_up:  # a stored value must not overtake, and so suppress, live ones
            await trio.sleep(_SETTLE_S)
            await self._keepers.pubsub.joined.holds.wait_until_reading()
        await self._deliver(latest)
        cursors.update({peer: (copy.run, copy.end) for peer, copy in copies.items()})

    async def _read(self, peer: PeerId, request: ReadValues, latest: dict[str, _Found], is_streaming: bool) -> None:
        pages: list[ValuesPage] = []

        async def fetch(after: int) -> None:
            pages.append(await self._page_after(peer, request, after))
            if not pages[0].is_end and pages[0].after <= after:
                raise ProtocolError("a keeper's page of retained values does not advance")

        await fetch(request.after)
        while pages:
            page = pages.pop()
            with unwrap_single():
                async with trio.open_nursery() as nursery:
                    if not page.is_end:
                        nursery.start_soon(fetch, page.after)
                    for at in range(0, len(page.rows), ROWS_PER_STEP):
                        await self._merge(peer, page.rows[at : at + ROWS_PER_STEP], latest)
                        if is_streaming:
                            await self._deliver(latest)

    async def _page_after(self, peer: PeerId, request: ReadValues, after: int) -> ValuesPage:
        """Read a page, and report the values that are too large for this node as a gap."""
        asked = ReadValues(request.topic, request.run, after, self._keepers.limits.message_bytes_max)
        page = await self._keepers.ask(peer, asked, ValuesPage)
        if page.too_large:
            self._keepers.counts["values_refused_too_large"] += page.too_large
            self._put_notice(HistoryGap(page.too_large, _TOO_LARGE))
        return page

    async def _merge(self, peer: PeerId, rows: list[ValueRow], latest: dict[str, _Found]) -> None:
        news: list[_Found] = []
        for row, message in parsed(rows):
            version = (stamp_of(message.headers), int.from_bytes(message.seqno), message.author)
            self._unstored.note_stored(message.topic, version)
            known = latest.get(message.topic) or self._versions.get(message.topic)
            if (known is None or known[0] < version) and self._is_wanted(message.topic):
                news.append((version, message, row[0], peer))
        if peer == self._keepers.own:  # they were checked when they were stored
            await trio.lowlevel.checkpoint()
        elif not all(verdicts := await authentic(self._keepers, peer, [each[1:3] for each in news])):
            self._put_notice(HistoryGap(verdicts.count(False), _REFUSED))
            news = [each for each, is_authentic in zip(news, verdicts, strict=True) if is_authentic]
        for each in news:
            latest[each[1].topic] = each

    async def _deliver(self, latest: dict[str, _Found]) -> None:
        keepers, now_ms, put = self._keepers, wall_ms(), super().put
        validators = keepers.pubsub.validators
        for at, (topic, (version, signed, age_ms, peer)) in enumerate(latest.items(), 1):
            if not at % (8 * ROWS_PER_STEP):
                await trio.lowlevel.checkpoint()
            self._awaiting_key.pop(topic, None)
            self._unstored.note_stored(topic, version)  # its live message may have come since the read
            try:
                message = opened(keepers, signed, None if peer == keepers.own else peer, now_ms - age_ms)
                if topic in validators.by_topic:
                    await validators.judge_own(topic, message.body, message.sender, message.headers)
            except PublishRefusedError:
                continue
            except SealedContentError:
                if age_ms < life_ms(signed.data, signed.headers):
                    self._leave_sealed(topic, (version, signed, age_ms, peer))
                continue
            pause_s = 0.001
            while self._messages and not self._stays_half_empty(1, len(message.body) + message.headers.size_bytes):
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, _ROOM_POLL_MAX_S)
            if age_ms < life_ms(message.body, message.headers):
                if self._advance(topic, version, True, now_ms - age_ms):
                    put(message)
            else:
                known, message.body = self._versions.get(topic), b""
                had_value = self._is_resumed if known is None else known[1]
                if self._advance(topic, version, False, now_ms - age_ms) and had_value:
                    put(message)
        latest.clear()

    def _leave_sealed(self, topic: str, found: _Found) -> None:
        """A member that was off during a change of keys can get values first, so those are tried again."""
        is_awaited = self._keepers.membership.sealer.awaits_key(found[1].data)
        if topic not in self._tried_sealed:
            self._keepers.counts["values_not_opened"] += 1
            self._put_notice(HistoryGap(1, _SEALED, is_sealed=not is_awaited))
        if is_awaited:
            self._awaiting_key[topic] = found

    def _put_notice(self, notice: Lagged) -> None:
        self._items.append(notice)
        self.lagged_total += notice.count
        self._lot.unpark()


class _NoTopic:
    """The owner of a subscription that joins no topic."""

    def open_subscription(self, subscription: Subscription) -> None: ...
    def close_subscription(self, subscription: Subscription) -> None: ...
    def subscription_full(self, subscription: Subscription) -> None: ...
    def subscription_low(self, subscription: Subscription) -> None: ...
    def message_handled(self, *message_ids: bytes) -> None: ...
    def message_failed(self, message_id: bytes, reason: str) -> None: ...
    def message_late(self, message_id: bytes, tell_gap: Callable[[], None]) -> None: ...
    def message_returned(self, message_id: bytes) -> None: ...
    def count_lagged(self, policy: object) -> None: ...
