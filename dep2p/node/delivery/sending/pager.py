"""How many of a lane's messages are in memory, and when the next page comes from disk.

Invariant: at most one task pages in, because `_is_paging` is set in the step that starts it.
"""

from itertools import islice
from typing import Final

import trio

from dep2p.errors import StoreError
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.sending.disk_tail import PAGE_ITEMS, REACH
from dep2p.node.delivery.sending.lane import SendingLane
from dep2p.protocols.delivery.lanes import PARCEL_LANES, PROGRAM_LANES, TOPIC_LANES
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.presence import WAITING_ITEMS_MAX
from dep2p.protocols.delivery.states import PATIENCE_S

_WINDOW_BYTES: Final = 1 << 20
"""The memory that a lane with a link may always use."""
_PASSED_OVER: Final = MessageOutcome(
    OutcomeCode.NOT_TAKEN, f"no program there accepted it, while {REACH:,} later messages were sent"
)
_IN_THE_WAY: Final = MessageOutcome(
    OutcomeCode.NOT_TAKEN, "no program there accepted it, and it held up the messages for other programs"
)
_READ_RETRY_S: Final = 30.0
_NAMES_MAX: Final = 1_024


def window_items(context: DeliveryContext) -> int:
    """Return the usual size of a send window: how many messages of a lane may be in memory and in flight."""
    return max(2 * PAGE_ITEMS, min(REACH // 2, context.limits.delivery_queue_items_max))


class LanePager:
    """Refills one lane's send window, the messages in memory, from disk."""

    def __init__(self, context: DeliveryContext, lane: SendingLane) -> None:
        self._context = context
        self._lane = lane
        self._window_items = window_items(context)
        self._is_paging = False
        self._reach = 0
        self._last_on_disk: dict[str, int] = {}
        """For each handler's name or topic, the number of its last message that had no room in the window."""

    def renew(self) -> None:
        """Reset the pager after the lane has restarted its numbers at 1."""
        self._reach, self._last_on_disk = 0, {}

    def note_on_disk(self, name: str, number: int) -> None:
        """Record that a message had no room in the window."""
        if not self._lane.lane or self._lane.lane in TOPIC_LANES:
            if len(self._last_on_disk) >= _NAMES_MAX:
                self._last_on_disk.clear()
            self._last_on_disk[name] = number

    def give_way(self) -> None:
        """Fail some messages that have long waited for a missing program, because they fill the lane.

        One mistyped name, or what ended subscriptions have left unread, would otherwise stop the lane for weeks.
        """
        lane, old_s = self._lane, trio.current_time() - PATIENCE_S
        for each in list(islice(lane.core.unsettled.values(), PAGE_ITEMS)):
            if not each.ttl_s and each.created_s <= old_s and lane.receiver.is_waiting_for_program(each.name):
                lane.core.drop(each.number, _IN_THE_WAY)

    def _holds_up_others(self) -> bool:
        core, receiver = self._lane.core, self._lane.receiver
        is_full = core.paged_from > core.settled + REACH or (
            receiver.waiting_for_programs >= WAITING_ITEMS_MAX
            and len(core.unsettled) + PAGE_ITEMS > self._window_items + WAITING_ITEMS_MAX
        )
        behind = (name for name, number in self._last_on_disk.items() if number >= core.paged_from)
        return is_full and not all(map(receiver.is_waiting_for_program, behind))

    def has_room(self, items: int, number: int) -> bool:
        """Whether the send window has room for ``items`` more messages, the first of which has ``number``."""
        lane = self._lane
        context, unsettled = self._context, lane.core.unsettled
        if number >= self._reach:
            self._reach = lane.core.settled + REACH
            if number > self._reach:
                return False
        if len(unsettled) + items > self._window_items + lane.receiver.waiting_for_programs:
            if len(unsettled) + items > self._window_items + WAITING_ITEMS_MAX or not self._may_pass_program():
                return False
        is_served = lane.link is not None or lane.receiver.is_forwarded
        has_own = not unsettled or (is_served and lane.size_bytes < _WINDOW_BYTES)
        return has_own or context.resident_bytes <= context.limits.delivery_queue_bytes_max

    def _may_pass_program(self) -> bool:
        """Whether the window may grow, because one slow program's messages could fill it and block other readers."""
        lane = self._lane
        first = lane.core.oldest
        waits_for_programs = lane.lane in TOPIC_LANES or lane.lane in PROGRAM_LANES or lane.lane == PARCEL_LANES[0]
        if first is None or not (waits_for_programs and lane.receiver.has_answered):
            return False
        return lane.serves_several(first.topic)

    def page_if_needed(self) -> None:
        """Start to read the next page, if the window has room for it."""
        lane = self._lane
        core = lane.core
        if not lane.tail.is_readable or self._is_paging:
            return
        if lane.lane and lane.receiver.has_answered and core.paged_from > core.settled + REACH:
            for each in [each for each in core.unsettled.values() if each.number + REACH <= core.paged_from]:
                if lane.receiver.is_waiting_for_program(each.name):
                    core.drop(each.number, _PASSED_OVER)
        if self._last_on_disk and self._holds_up_others():
            self.give_way()
        if self.has_room(min(PAGE_ITEMS, lane.tail.items), core.paged_from):
            self._is_paging = self._context.start(self._page_in)

    async def _page_in(self) -> None:
        lane = self._lane
        assert self._is_paging
        try:
            page = await lane.tail.read(_WINDOW_BYTES if lane.link is not None else _WINDOW_BYTES // 16)
        except StoreError as error:
            lane.last_error = str(error)
            self._context.counts["reads_failed"] += 1
            await trio.sleep(_READ_RETRY_S)
        else:
            lane.add_page(page)
        self._is_paging = False
        lane.came.wake_all()
        lane.go_on()
