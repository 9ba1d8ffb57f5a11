"""Follows each message of a subscription from its arrival to its confirmation.

A message waits in `ready`, is `in_hand` while the program works on it, and is *handled* once the program asks for the
next one, or leaves the block without an error. A *confirmation* tells the daemon how many messages of the present
connection are handled. So each connection has its own `confirmer`, from its first line, which names it, until it is
lost. Without one, nothing is confirmed.

| Handled messages are confirmed | If | By |
|---|---|---|
| when `ready` is empty | the daemon has asked | `confirm` |
| before each message | publishers wait for the batch (`confirms_each`) | `confirm_within_batch` |
| several times a second | it is durable | `confirm` |
| while one message takes long | it is durable | `_confirm_during_slow_message` |
| at the end of the block | it has no error, or is durable | `confirm_at_end` |

Invariant: only handled messages are confirmed, so one that the program has in hand at a crash, or holds, comes again.
"""

import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Final

import anyio
import anyio.lowlevel

from dep2p.calls.topics import nothing_to_hold
from dep2p.client.confirmation import CONFIRM_S, ClientHold, FeedConfirmer, HandledMessages
from dep2p.client.reconnection.recovery import RecoveryTask
from dep2p.client.seat_guess import SeatGuess
from dep2p.client.transport import Transport
from dep2p.control.replies import ConfirmLine
from dep2p.topic_types import TopicMessage

LAST_CONFIRM_S: Final = 2.0
"""How long a confirmation may delay the end of a block that fails or is cancelled."""
_TURN_S: Final = 0.005
"""How long a loop that never waits may take messages of one batch before other tasks get a turn."""
_SLOW_MESSAGE_S: Final = 1.0


class SubscriptionInbox:
    """The messages that one subscription has got from the daemon, over all its connections."""

    def __init__(self, transport: Transport, *, is_durable: bool, skips_repeats: bool) -> None:
        """``skips_repeats``: whether to leave out the messages that the program has had on a lost connection."""
        self._transport = transport
        self._is_durable = is_durable
        self._skips_repeats = skips_repeats
        self.ready: deque[TopicMessage] = deque()
        self.in_hand: TopicMessage | None = None
        """The last message, until the program asks for the next one or holds it."""
        self.confirmer: FeedConfirmer | None = None
        self.confirms_each: bool = False
        """Whether publishers wait for messages of the current batch. See `ConfirmLine.each`."""
        self._handled = HandledMessages()
        self._turn_at_s = -math.inf
        self._slow_watch: RecoveryTask[None] | None = None

    def unread(self) -> int:
        """Return how many messages the program's loop has not passed. It has passed those that it holds."""
        return len(self.ready) + (self.in_hand is not None)

    def given_count(self) -> int:
        """Return how many messages of this connection the program has got."""
        return 0 if self.confirmer is None else self.confirmer.received - len(self.ready)

    def hold(self) -> ClientHold:
        """Keep the message in hand unconfirmed, while the program reads on. Raises ``RuntimeError`` without one."""
        if (message := self.in_hand) is None:
            raise nothing_to_hold()
        hold = ClientHold(message.id, is_durable=self._is_durable)
        if self.confirmer is not None and message.id:  # a removal from `HeldValues` has no id, and no number
            self.confirmer.hold(hold, self.given_count())
        self.in_hand = None
        return hold

    # What the feed brings

    def begin_connection(self, first: ConfirmLine) -> FeedConfirmer:
        """Create the confirmer of a connection from its first line."""
        self.confirmer = FeedConfirmer(self._transport, first.confirm, self.unread, takes_setbacks=first.lines is True)
        return self.confirmer

    def note_request(self, line: ConfirmLine) -> None:
        """Act on the daemon's request to confirm."""
        if (confirmer := self.confirmer) is None:
            confirmer = self.begin_connection(line)
            if not self._is_durable:
                confirmer.ask_for_batches()
        self.confirms_each = line.each is True
        if self.confirms_each:  # this request is about the messages after it, and not those before
            return
        confirmer.is_asked = True
        confirmer.gaps = line.gaps or 0
        if line.warning:
            logging.getLogger("dep2p.client").warning("%s", line.warning)

    def add(self, batch: list[TopicMessage]) -> None:
        """Make a batch ready, except for its leading repeats, which count as handled at once."""
        if self.confirmer is None:
            self.ready.extend(batch)
            return
        self.ready.extend(self._handled.skip(batch, self.confirmer))
        self.confirmer.add(batch)
        if self._is_durable and (self._slow_watch is None or self._slow_watch.has_ended):
            self._slow_watch = RecoveryTask(self._transport.watch, self._confirm_during_slow_message)
            self._slow_watch.start()

    def end_connection(self) -> None:
        """Drop the confirmer of a lost connection. What it could not confirm will come again, so remember that."""
        if self.confirmer is not None:
            self.confirmer.close()
            if self._skips_repeats:
                self._handled.add(self.confirmer)
        self.confirmer = None
        self.confirms_each = False

    # Confirming

    async def confirm(self) -> None:
        """Confirm the handled messages, and wait for the daemon's reply."""
        if self.confirmer is not None:
            await self.confirmer.confirm()

    async def confirm_within_batch(self, clock: Callable[[], float]) -> None:
        """Confirm before the program gets its next message, on which it may hang or die."""
        assert self.confirmer is not None
        if not self.confirmer.tell_progress():  # it could not be written at once
            await self.confirmer.confirm()
        elif (now := clock()) >= self._turn_at_s or self._transport.is_embedded:  # its node shares this event loop
            self._turn_at_s = now + _TURN_S
            await anyio.lowlevel.checkpoint()

    async def _confirm_during_slow_message(self) -> None:
        """While the program is busy with one message, confirm the earlier ones, so that no successor repeats them."""
        await anyio.sleep(_SLOW_MESSAGE_S)
        while self.unread() or (self.confirmer is not None and self.confirmer.holds):
            await self.confirm()
            await anyio.sleep(_SLOW_MESSAGE_S)

    # The end

    def stop_watching(self) -> None:
        """End the task that confirms during a slow message."""
        if self._slow_watch is not None:
            self._slow_watch.cancel()

    async def confirm_at_end(self, *, has_failed: bool) -> None:
        """Make the last confirmation. The second try sends nothing if the first has succeeded."""
        if self._is_durable:  # it saves its position even in a cancellation, which may wait only briefly
            with anyio.move_on_after(LAST_CONFIRM_S, shield=True):
                await self.confirm()
        if not has_failed:  # an ordinary end can wait for a slow daemon
            with anyio.move_on_after(CONFIRM_S):
                await self.confirm()

    async def give_up_seat(self, guess: SeatGuess) -> None:
        """Confirm, end a script's seat unless it holds a message, and log what that drops."""
        if (confirmer := self.confirmer) is None:
            return
        # After `sys.exit`, the message in hand is unconfirmed, although the program has had it.
        unseen = await confirmer.give_up_seat() - (self.in_hand is not None)
        if confirmer.received and not guess.has_reliable:  # plain messages never wait for a next run
            guess.may_be_service = False
        if not confirmer.holds:
            guess.log_given_up(unseen)
