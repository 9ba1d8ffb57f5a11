"""What this node's programs have done with each reliable publish, and which senders wait to hear of it.

| A message is | From when | A copy that arrives |
|---|---|---|
| *new* | no program has it, or it comes as a replay | is delivered |
| *held* | a subscription or a worker gets it | waits for the verdict |
| *decided* | the first program handles or rejects it | gets the same verdict |

Apart from that, a message is *awaited* while a copy of it is unacknowledged, and is to be answered with the verdict.
Seats keep their own part of this on disk, in the `SeatTable`. All else is in memory and bounded: to forget a message
costs a repeat, and loses nothing, because its sender keeps it until it has a verdict.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from dep2p.node.delivery.arrival import Arrival, TopicAnswer
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.programs.seat_store import SeatedMessage
from dep2p.protocols.delivery.outcome_codes import (
    SUCCESS,
    MessageOutcome,
)
from dep2p.protocols.delivery.seats.table import SeatTable

_REMEMBERED_MAX: Final = 16_384
"""The most verdicts in each of two generations."""
_AWAITED_MAX: Final = 131_072
"""The most messages that await a program's verdict. Beyond it the oldest are forgotten, and their senders retry."""
_COPIES_MAX: Final = 4
"""The most copies of one message that await its verdict. Each link of a sender may bring one."""


class ProgramVerdict(NamedTuple):
    """What a sender is told of a message, with the reason of a rejection."""

    kind: TopicAnswer
    reason: MessageOutcome | None = None

    def answer(self, arrival: Arrival) -> None:
        """Report this verdict to the message's sender, or a rejection if another local reader refused the message.

        That refusal was held back until now, because it makes the sender delete the message.
        """
        if arrival.refusal:
            arrival.source.answer(arrival, "rejected", arrival.refusal)
        else:
            arrival.source.answer(arrival, self.kind, self.reason)


HANDLED: Final = ProgramVerdict("handled")


class _Verdicts:
    """The verdict of the first subscription that was done with each recent message.

    They are forgotten a generation at a time, which costs far less than deleting each of them.
    """

    def __init__(self) -> None:
        self._older: dict[bytes, ProgramVerdict] = {}
        self._newer: dict[bytes, ProgramVerdict] = {}

    def add(self, message_ids: Sequence[bytes], verdict: ProgramVerdict) -> None:
        if len(self._newer) >= _REMEMBERED_MAX:
            self._older, self._newer = self._newer, {}
        newer = self._newer
        for message_id in message_ids:
            newer.setdefault(message_id, verdict)

    def of(self, message_id: bytes) -> ProgramVerdict | None:
        return self._older.get(message_id) or self._newer.get(message_id)

    def has_any(self, message_ids: Sequence[bytes]) -> bool:
        return not (self._older.keys().isdisjoint(message_ids) and self._newer.keys().isdisjoint(message_ids))

    def remove(self, message_id: bytes) -> None:
        self._older.pop(message_id, None)
        self._newer.pop(message_id, None)


class MessageStates:
    """The state of each message, and its awaited copies."""

    def __init__(self, context: DeliveryContext, table: SeatTable[SeatedMessage]) -> None:
        self._table = table
        self._counts = context.counts
        self.is_lane_behind: bool = True
        """Whether programs may still get a message from this node's lane to itself. No later one may overtake it."""
        self._workers: dict[bytes, int] = {}
        """How many workers hold each message that its author did not assign as a job. Workers have no seats."""
        self._verdicts = _Verdicts()
        self._listed: dict[bytes, bool] = {}
        """The latest messages that are listed as failed, each with whether that is at this node, or at its sender."""
        self._awaited: dict[bytes, list[Arrival]] = {}
        self.origins: dict[bytes, object] = {}
        """By message id, the local topic handle that has published the message, and must not get it back."""

    def has_come(self, message_id: bytes) -> bool:
        """Whether a message is held or decided, so that a further copy must not be delivered."""
        return self.is_held(message_id) or self.verdict_of(message_id) is not None

    def is_held(self, message_id: bytes) -> bool:
        """Whether any subscription or worker has a message, and has not finished it."""
        return message_id in self._workers or self._table.is_held(message_id)

    def verdict_of(self, message_id: bytes) -> ProgramVerdict | None:
        """Return the verdict of a decided message, and None for any other."""
        seated = self._table.open_messages.get(message_id)
        if seated is not None and seated.outcome is not None:  # perhaps from an earlier run
            return HANDLED if seated.outcome == SUCCESS else ProgramVerdict("rejected", seated.outcome)
        return self._verdicts.of(message_id)

    @property
    def pending_count(self) -> int:
        """How many messages are in seats or with workers."""
        return len(self._table.open_messages) + len(self._workers)

    @property
    def is_idle(self) -> bool:
        """Whether no message is awaited, or must be kept from its origin."""
        return not (self._awaited or self.origins)

    def knows_any(self, message_ids: Sequence[bytes]) -> bool:
        """Whether one of these messages is awaited, or was decided lately."""
        return not self._awaited.keys().isdisjoint(message_ids) or self._verdicts.has_any(message_ids)

    # Awaited copies

    def awaiting(self, message_id: bytes) -> Sequence[Arrival]:
        """Return the copies of a message that await its verdict, oldest first."""
        return self._awaited.get(message_id, ())

    def last_awaiting(self, message_id: bytes) -> Arrival | None:
        """Return the latest of those copies, if there is one."""
        return self._awaited.get(message_id, [None])[-1]

    def unanswered_copy(self, message_id: bytes) -> Arrival | None:
        """Return the copy of a seated message that its author waits to hear of."""
        entries = (log.memory.get(offset) for log, offset in self._table.open_messages[message_id].places)
        waiting = (each.content.left for each in entries if each is not None)
        return next(filter(None, waiting), None) or self.last_awaiting(message_id)

    def await_verdict(self, arrival: Arrival) -> None:
        """Have a copy answered with its message's verdict. It replaces an earlier one with its number in its lane."""
        if len(self._awaited) >= _AWAITED_MAX:
            self._counts["topic_questions_forgotten"] += _AWAITED_MAX // 16
            self._awaited = dict(islice(self._awaited.items(), _AWAITED_MAX // 16, None))
        place, earlier = (arrival.source.window, arrival.number), self._awaited.get(arrival.message.id, ())
        others = [one for one in earlier[1 - _COPIES_MAX :] if (one.source.window, one.number) != place]
        self._awaited[arrival.message.id] = [*others, arrival]

    def await_if_first(self, arrival: Arrival) -> None:
        """Do as `await_verdict`, unless another copy of the message is awaited already."""
        self._awaited.setdefault(arrival.message.id, [arrival])

    def stop_awaiting(self, message_id: bytes) -> None:
        """Forget a message that the caller answers without a program."""
        self._awaited.pop(message_id, None)
        self.origins.pop(message_id, None)

    # Changes of state

    def give_to_workers(self, message_id: bytes, count: int) -> None:
        """Record that so many workers hold a message."""
        self._workers[message_id] = count

    def take_from_worker(self, message_id: bytes) -> bool:
        """Record that one worker holds a message no more. Returns False if no worker held it."""
        count = self._workers.pop(message_id, 0)
        if count > 1:
            self._workers[message_id] = count - 1
        return count > 0

    def decide(self, message_ids: Sequence[bytes], verdict: ProgramVerdict) -> None:
        """Make messages decided, and answer their awaited copies. The caller then saves the seats."""
        self._verdicts.add(message_ids, verdict)
        if not (
            self._awaited or self._table.open_messages or self._workers
        ):  # as with plain publishes, which are frequent
            return
        for message_id in message_ids:
            self._workers.pop(message_id, None)
            self.origins.pop(message_id, None)
            arrivals = self._awaited.pop(message_id, ())
            self._table.settle(message_id, verdict.reason or SUCCESS, is_reported=bool(arrivals))
            for arrival in arrivals:
                verdict.answer(arrival)

    def note_listed(self, message_id: bytes, *, is_here: bool) -> bool:
        """Record that a message is listed as failed, here or at its sender. Returns False for a second listing here."""
        if is_here and message_id in self._listed:
            return False
        self._listed[message_id] = is_here
        if len(self._listed) > _REMEMBERED_MAX:
            self._listed = dict(islice(self._listed.items(), _REMEMBERED_MAX // 16, None))
        return True

    def renew_if_replayed(self, arrival: Arrival) -> None:
        """Make a listed message new if this copy is its replay, whatever other programs have done with it since."""
        is_here = self._listed.get(message_id := arrival.message.id)
        # A device's message comes through the same lane for the first time, and quick handlers may be done by then.
        if is_here is not None and (not is_here or (arrival.is_for_programs and not arrival.is_from_client)):
            del self._listed[message_id]
            self._verdicts.remove(message_id)
            if not self._table.is_unsettled(message_id):
                self._table.close_message(message_id)
