"""Messages that a subscription has passed on to a program outside the node, until that program has handled them.

The program confirms by counting: "I have handled the first N". It is asked to only when a publisher waits for one of
the messages, and once in a while to bound the memory, so ordinary traffic costs it no call for each message.
"""

import math
import sys
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple, Protocol

import trio

from dep2p.calls.topics import LATE, TopicFailure, rejection_reason
from dep2p.topic_types import Lagged, Setback, TopicMessage

_ASK_EVERY: Final = 8_192
_ITEMS_MAX: Final = 131_072
"""Beyond this, the oldest message of a program that does not confirm counts as not handled."""
_AWAITED_MAX: Final = 4_096


@dataclass(frozen=True, slots=True)
class ConfirmationWanted(Lagged):
    """An item of such a subscription: ask the program to confirm when it has come this far. ``count`` is 0."""


class HandlerWait(NamedTuple):
    """A program for whose confirmation the sender of a reliable message waits."""

    program: str
    name: str
    """The topic, pattern or message name that it handles."""
    waited_s: float
    """Since the message came, or since the program's last confirmation if that was later."""
    slowest_s: float | None
    """The longest such wait that a confirmation has ended; None before the first."""
    plain_ahead: int = 0
    """The unconfirmed messages before it, for which nobody waits."""


class MessageOutcomes(Protocol):
    """Learns what has become of the messages of a subscription."""

    def message_handled(self, *message_ids: bytes) -> None:
        """Report that the app came back for the next message."""
        ...

    def message_failed(self, message_id: bytes, reason: str) -> None:
        """Report that the app's handler has failed."""
        ...

    def message_late(self, message_id: bytes, tell_gap: Callable[[], None]) -> None:
        """Report that the app has not begun a message by its deadline. ``tell_gap`` gives it a gap for that."""
        ...

    def message_returned(self, message_id: bytes) -> None:
        """Report that the app is gone, and has not handled a message."""
        ...


class Unconfirmed:
    """The ids of those messages, in the order in which they were passed on."""

    def __init__(
        self,
        outcomes: MessageOutcomes,
        on_failure: Callable[[bytes, TopicFailure], None],
        buffer: Iterable[TopicMessage | Lagged] = (),
        give_up_seat: Callable[[], int] = lambda: 0,
        wake: Callable[[], object] = lambda: None,
    ) -> None:
        """``buffer`` is the subscription's, with the items that are still to be passed on."""
        self._wake = wake
        self.is_skipping: bool = False
        """Whether the program has just skipped late messages, and has more. Their gap waits, to merge with the next."""
        self.outcomes: MessageOutcomes = outcomes
        self._on_failure = on_failure
        self._buffer = buffer
        self._ids: deque[bytes] = deque()
        self._passed = 0
        self._confirmable = sys.maxsize
        self.is_cut: bool = False
        """Whether the feed has ended against its program's will, so that the program will open it again."""
        self.give_up_seat: Callable[[], int] = give_up_seat
        """See `SubscriptionSeat.give_up`."""
        self.gaps_passed: int = 0
        """How many gaps of reliable messages were passed on."""
        self._gaps: deque[tuple[int, Callable[[], None]]] = deque(maxlen=_AWAITED_MAX)
        """The unconfirmed ones, each with the number of messages before it."""
        self.awaited: dict[bytes, float] = {}
        """Messages that a publisher waits for, and that were not passed on yet, each with the start of its wait."""
        self._awaited_in_hand: dict[bytes, float] = {}
        """The same for those that were passed on."""
        self._progress_at_s = -math.inf
        self._slowest_s: float | None = None
        self.confirms_each: bool = False
        """Whether the program can confirm each message of a batch, so that an awaited one need not end the batch."""
        self._has_passed_awaited = False
        self.is_wanted: bool = True
        """Whether the program is to be asked now. The first question tells it how to answer."""

    def __contains__(self, message_id: bytes) -> bool:
        return message_id in reversed(self._ids)

    @property
    def is_empty(self) -> bool:
        """Whether the program has confirmed all that it got."""
        return not self._ids

    @property
    def has_passed_any(self) -> bool:
        """Whether the program has got a message."""
        return self._passed > 0

    @property
    def needs_each_confirmed(self) -> bool:
        """Whether a publisher waits for a message that was passed on since the last question, perhaps mid-batch."""
        return self.confirms_each and self._has_passed_awaited

    def wait_of(self, program: str, topic: str) -> HandlerWait | None:
        """Describe the wait for the first message that a publisher waits for, if there is one."""
        if not (self._awaited_in_hand or self.awaited):
            return None
        # Nothing more is passed on once the socket of a hung program is full.
        buffered = (self.awaited.get(item.id) for item in self._buffer if isinstance(item, TopicMessage))
        # `awaited` says nothing of those in hand: it also has the dropped repeats of retained values.
        for ahead, since_s in enumerate(chain(map(self._awaited_in_hand.get, self._ids), buffered)):
            if since_s is not None:
                waited_s = trio.current_time() - max(since_s, self._progress_at_s)
                return HandlerWait(program, topic, waited_s, self._slowest_s, ahead)
        return None

    def note_asked(self) -> None:
        """Note that the program is asked to confirm all that was passed on so far."""
        self.is_wanted = self._has_passed_awaited = False

    def add(self, message_id: bytes) -> None:
        """Note a message that is passed on now."""
        self._ids.append(message_id)
        self._passed += 1
        if self.awaited and message_id in self.awaited:
            self._awaited_in_hand[message_id] = self.awaited.pop(message_id)
            self.is_wanted = self._has_passed_awaited = True
        if not self._passed % _ASK_EVERY:
            self.is_wanted = True
            while len(self._ids) > _ITEMS_MAX:
                self._return_oldest()

    def add_all(self, message_ids: list[bytes]) -> None:
        """Do `add` for each."""
        if self._passed % _ASK_EVERY + len(message_ids) >= _ASK_EVERY:
            for message_id in message_ids:
                self.add(message_id)
            return
        self._ids += message_ids
        self._passed += len(message_ids)
        for message_id in self.awaited.keys() & message_ids if self.awaited else ():
            self._awaited_in_hand[message_id] = self.awaited.pop(message_id)
            self.is_wanted = self._has_passed_awaited = True

    def add_gap(self, on_read: Callable[[], None]) -> None:
        """Note a gap that is passed on now. In the socket of a program that hangs, it has not been read."""
        self._gaps.append((self._passed, on_read))
        self.gaps_passed += 1
        self.is_wanted = True

    def want(self, message_id: bytes) -> None:
        """Note that a publisher waits for this message."""
        if message_id in self:
            self.is_wanted = True
            self._awaited_in_hand.setdefault(message_id, trio.current_time())
        else:
            self.expect(message_id)

    def expect(self, message_id: bytes) -> None:
        """Do `want` for a message that was not passed on yet."""
        if len(self.awaited) >= _AWAITED_MAX:
            del self.awaited[next(iter(self.awaited))]
        self.awaited[message_id] = trio.current_time()

    def forget(self, message_id: bytes) -> None:
        """Note that a message will not be passed on. A question that was to follow it is asked all the same."""
        if self.awaited.pop(message_id, None) is not None and self._ids:
            self.is_wanted = True

    def confirm(
        self,
        handled: int,
        error: str | None = None,
        gaps: int = 0,
        setback: Setback | None = None,
        *,
        is_final: bool = True,
        late: int = 0,
    ) -> None:
        """Report the first ``handled`` messages as handled, or with ``error`` the last of them as failed.
        Instead of an error, the last ``late`` of them may have missed their deadlines.
        The gaps before them are read, and so are the first ``gaps``.
        An error that is not final leaves its message and all later ones unconfirmed, so that they come again in order.
        Raises ``ValueError`` for more than were passed on."""
        if not 0 <= handled <= self._passed:
            raise ValueError(f"is {handled}, but the subscription has sent {self._passed} messages")
        if error is not None and not is_final and handled > self._passed - len(self._ids):
            self._confirmable = min(self._confirmable, handled - 1)
        if handled > self._confirmable:
            handled, error, late = self._confirmable, None, late - (handled - self._confirmable)
        while self._gaps and (self._gaps[0][0] < handled or self.gaps_passed - len(self._gaps) < gaps):
            _before, on_read = self._gaps.popleft()
            on_read()
        count, take = len(self._ids) - (self._passed - handled), self._ids.popleft
        finished = [take() for _ in range(count)]
        if finished:
            self._note_progress(finished)
            if self.is_skipping != (late > 0 and bool(self._ids)):
                self.is_skipping = not self.is_skipping
                self.is_wanted |= self.is_skipping  # so that a confirmation ends it
                self._wake()
        end = max(0, len(finished) - (max(0, late) if error is None else 1))
        self.outcomes.message_handled(*finished[:end])
        for each in finished[end:]:
            self._on_failure(each, LATE if error is None else TopicFailure(rejection_reason(error), False, setback))

    def _note_progress(self, finished: list[bytes]) -> None:
        now, in_hand = trio.current_time(), self._awaited_in_hand
        if in_hand and (starts := [in_hand.pop(each) for each in finished if each in in_hand]):
            self._slowest_s = max(self._slowest_s or 0.0, now - max(min(starts), self._progress_at_s))
        self._progress_at_s = now

    def return_all(self) -> None:
        """Report the rest as not handled: the program is gone."""
        while self._ids:
            self._return_oldest()

    def _return_oldest(self) -> None:
        message_id = self._ids.popleft()
        self._awaited_in_hand.pop(message_id, None)
        self.outcomes.message_returned(message_id)
