"""Reports the settings and progress of a capture's channels to the other copies, so that those can continue them."""

from collections.abc import Sequence
from typing import Final
from weakref import WeakKeyDictionary

from msgspec.structs import asdict, replace

from dep2p.node.history.capture.envelope import captured_envelope, identify
from dep2p.node.history.capture.index.log_copy import LogCopy
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.capture.log_index import key_of
from dep2p.protocols.capture.shadows import Shadow, reported_part
from dep2p.protocols.capture.wire import LISTED_MAX, ChannelReport, ChannelReports, ChannelTerms, encode
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.channel_notes import log_id, record_of
from dep2p.protocols.queues.flow.limits import NO_CHANNEL_LIMITS
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges, as_ranges

_RANGE_BYTES: Final = 19
_OLDEST_SEQS: Final = 16
"""How many of the oldest unfinished messages are searched for one with a key (author and seqno). Replayed and directly
published messages have none."""


class ChannelReporter:
    """Builds the `ChannelReports` that one copy of a capture sends to the others in a round of repair."""

    def __init__(self, engine: QueueEngine, queue: Queue, copy: LogCopy, own: str, reply_bytes: int) -> None:
        self.left_out: list[str] = []
        """The channels for which the last reply had no room."""
        self._engine = engine
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._copy = copy
        self._own = own
        self._reply_bytes = reply_bytes
        self._stated: WeakKeyDictionary[Channel, ChannelTerms] = WeakKeyDictionary()
        self._dead_keys: WeakKeyDictionary[Channel, tuple[int, bytes]] = WeakKeyDictionary()
        """The offset and key of each channel's oldest dead letter, once that has left the log."""

    def terms_of(self, channel: Channel) -> ChannelTerms:
        """Return all that another copy needs to create a channel again."""
        queue = self._queue
        return ChannelTerms(
            name=channel.name,
            record=record_of(queue, channel.id),
            host=self._own,
            log=log_id(queue),
            filter="" if channel.filter is None else channel.filter.text,
            is_exclusive=channel.is_exclusive,
            is_paused=channel.is_paused or queue.is_paused,
            limits={} if channel.pace.limits == NO_CHANNEL_LIMITS else asdict(channel.pace.limits),
        )

    def _dated_terms(self, channel: Channel) -> ChannelTerms:
        """Return a channel's terms with `ChannelTerms.stated_us`. That time changes only with the terms, or else the
        other copies would write their shadows in every round."""
        terms, stated = self.terms_of(channel), self._stated.get(channel)
        if stated is None or replace(stated, stated_us=0) != terms:
            stated = self._stated[channel] = replace(terms, stated_us=self._engine.wall_us())
        return stated

    async def reports(self, passed_on: Sequence[Shadow], end: int, turn: int) -> ChannelReports:
        """Report the finished offsets up to ``end``, for this queue's channels and for the shadows in ``passed_on``.

        ``turn`` counts the requester's rounds, and selects which part of an overlong report is sent. Raises StoreError.
        """
        channels = [each for each in self._queue.channels.values() if not each.is_ephemeral]
        whole = [await self._report(each, end) for each in channels if self._queue.has_channel(each)]
        whole += [
            ChannelReport(
                each.terms, each.finished(end), is_orphan=each.is_orphan, may_lack_messages=each.may_lack_messages
            )
            for each in passed_on
        ]
        room, fitting = self._reply_bytes, list[ChannelReport]()
        ranges_max = min(LISTED_MAX, max(2, room // 2 // _RANGE_BYTES // max(1, len(whole))))
        for each in whole[:LISTED_MAX]:
            report = replace(each, finished=reported_part(each.finished, ranges_max, turn))
            room -= len(encode(report))
            if room < 0:
                break
            fitting.append(report)
        self.left_out = [each.terms.name for each in whole[len(fitting) :]]
        return ChannelReports(fitting, is_all=not self.left_out)

    async def _report(self, channel: Channel, end: int) -> ChannelReport:
        # All of this is read before the first wait, so that no seek or new dead letter comes between its parts.
        terms, begin_us = self._dated_terms(channel), self._queue.begin_us(channel)
        done = Ranges(channel.position(self._log.id).done_in(1, end) if end else ())
        waiting = done.outside(1, end)
        dead = sorted(await self._engine.dead_letters.unfinished(self._queue, channel, done))
        for low, high in as_ranges(dead):
            done.remove_range(low, high)
        oldest_key = await self._first_key(*waiting[0]) if waiting else b""
        dead_key = await self._dead_key(channel, [seq for seq in dead if seq <= end])
        return ChannelReport(terms, list(done), begin_us, oldest_key, dead_key=dead_key)

    async def _dead_key(self, channel: Channel, dead: list[int]) -> bytes | None:
        """Return `ChannelReport.dead_key`. A dead letter outlasts the retention, so the index may have forgotten it."""
        if not dead:
            return None
        if not self._log.is_gone(oldest := dead[0]):
            for seq in dead[:_OLDEST_SEQS]:
                if key := await self._first_key(seq, seq):
                    return key
            return None
        known_seq, key = self._dead_keys.get(channel, (0, b""))
        if known_seq != oldest:
            message = await self._engine.dead_letters.among_oldest(self._queue, channel, oldest)
            envelope = b"" if message is None else captured_envelope(message)
            key = key_of(*identify(envelope)[:2]) if envelope else b""
            self._dead_keys[channel] = oldest, key
        return key

    async def _first_key(self, low: int, high: int) -> bytes:
        keys = await self._copy.keys_at(range(low, min(high + 1, low + _OLDEST_SEQS)))
        return min(keys, key=keys.__getitem__, default=b"")
