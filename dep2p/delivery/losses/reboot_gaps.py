"""Counts the messages that a subscriber misses between the exit of its program and the stop of its node.

While the node is online, the subscription seems to have ended for good, and is sent nothing. If the node then goes
offline, it was a reboot, and the program gets a gap for those messages when it is back.
"""

from collections import Counter
from typing import Final

import trio
from msgspec import Struct

from dep2p.delivery.losses.gaps import GapReports
from dep2p.gossipsub.absent_subscribers import RETURN_S
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ReaderKind, rows_of_topic
from dep2p.types import PeerId

_STOP_S: Final = RETURN_S
"""If a member stays online for this long after its last missed message, it was not rebooting, and gets no gap."""


class _Missed(Struct):
    by_topic: Counter[str]
    last_s: float = 0.0


class RebootGaps:
    """Counts missed messages by member and topic. The counts are only in memory until they become gaps."""

    def __init__(self, gaps: GapReports) -> None:
        self._gaps = gaps
        self._missed: dict[PeerId, _Missed] = {}

    def add(self, member: PeerId, topic: str) -> None:
        """Count a message that a member is not sent because its subscription has just closed."""
        missed = self._missed.setdefault(member, _Missed(Counter()))
        missed.by_topic[topic] += 1
        missed.last_s = trio.current_time()

    def on_listing(self, member: PeerId, _old: MemberReaders, new: MemberReaders) -> None:
        """Handle a change in a member's declared readers or presence.

        If the member has gone offline, the messages that it has just missed become gaps. The counts for subscriptions
        that it no longer declares are discarded.
        """
        missed = self._missed.pop(member, None)
        if missed is None or trio.current_time() > missed.last_s + _STOP_S:
            return
        programs = [each for each in new.rows if each.kind is ReaderKind.PROGRAM]
        counts = Counter({topic: count for topic, count in missed.by_topic.items() if rows_of_topic(programs, topic)})
        if new.away_since_s is not None:
            for topic, count in counts.items():
                self._gaps.add(member, topic, count)
        elif counts:
            self._missed[member] = _Missed(counts, missed.last_s)
