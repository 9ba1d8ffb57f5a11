"""Telling the daemon that a program has handled messages, so that their senders get an acknowledgement."""

from collections import deque
from itertools import dropwhile, islice
from typing import Final
from urllib.parse import quote

import anyio

from dep2p.api.control.calls import ConfirmMessages, ConfirmNotify
from dep2p.api.control.errors import code_of
from dep2p.api.control.replies import MessagesConfirmed
from dep2p.base.seams import entropy
from dep2p.client.transport import Transport
from dep2p.errors import Dep2pError
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.protocols.timing.backoff import Backoff

CONFIRM_S: Final = 10.0
"""How long a confirmation is retried. A daemon that is down for longer has forgotten the message."""
_BACKOFF: Final = Backoff(first_s=0.1, max_s=2.0)
_UNCOMMITTED_MAX: Final = 1_024
"""So many of the latest confirmed messages may come again, if the daemon crashes before its commit."""
_REPEATS_MAX: Final = 131_072
"""More than a daemon lets one subscription leave unconfirmed."""


async def confirm(transport: Transport, path: str, call: ConfirmNotify | ConfirmMessages) -> Exception | None:
    """Send a confirmation, with retries. Returns the last error if that fails: the message then comes again."""
    outcome = await _confirmed(transport, path, call)
    return outcome if isinstance(outcome, Exception) else None


async def _confirmed(
    transport: Transport, path: str, call: ConfirmNotify | ConfirmMessages
) -> MessagesConfirmed | Exception:
    failures, until = 0, anyio.current_time() + CONFIRM_S
    while True:
        try:
            return await transport.ask("POST", path, MessagesConfirmed, call)
        except (Dep2pError, ValueError) as refused:
            failures += 1
            pause_s = _BACKOFF.jittered(failures, entropy.rng())
            if code_of(refused) == "D5011" or anyio.current_time() + pause_s > until:
                return refused
        await anyio.sleep(pause_s)


class TopicReader:
    """The count of one connection of a subscription to a topic."""

    def __init__(self, transport: Transport, reader_id: str) -> None:
        self._transport = transport
        self._id = reader_id
        self.received: int = 0
        self.is_asked: bool = False
        """Whether the daemon waits for a confirmation."""
        self.taken: str = ""
        """The text of the error, once the subscription has lost its durable name."""
        self.ids: deque[bytes] = deque()
        """Of the messages that a restarted daemon may bring again."""
        self.gaps: int = 0
        """See `ConfirmLine.gaps`."""
        self._confirmed = 0
        self._confirmed_gaps = 0

    def add(self, messages: list[TopicMessage]) -> None:
        """Count messages that have come."""
        self.received += len(messages)
        self.ids += [each.id for each in messages]

    async def confirm(self, unread: int, error: str | None = None) -> None:
        """Confirm all messages that were received, except the last ``unread``. If cancelled, it may be repeated.
        ``error`` rejects the last of the confirmed ones."""
        handled = self.received - unread
        if error is not None and len(self.ids) > unread:  # its publisher may replay it
            self.ids[-1 - unread] = b""
        while (handled > self._confirmed or self.gaps > self._confirmed_gaps) and self._transport.may_have_feeds:
            with anyio.move_on_after(CONFIRM_S):  # a daemon that was only paused still waits, and does not ask again
                path = f"/v1/topic-readers/{quote(self._id, safe='')}"
                call = ConfirmMessages(handled=handled, error=error, gaps=self.gaps)
                outcome = await _confirmed(self._transport, path, call)
                if isinstance(outcome, MessagesConfirmed):
                    self._confirmed = max(self._confirmed, handled)
                    self._confirmed_gaps = call.gaps
                    for _ in range(len(self.ids) - (self.received - self._confirmed) - _UNCOMMITTED_MAX):
                        self.ids.popleft()
                    if isinstance(outcome.taken, str):
                        self.taken = outcome.taken
                break
        self.is_asked = False


class HandledMessages:
    """What a program has handled on the earlier connections of one subscription."""

    def __init__(self) -> None:
        self._ids: dict[bytes, None] = {}

    def add(self, lost: TopicReader) -> None:
        """Remember the messages of a connection that has ended, once the program has read them all."""
        self._ids |= dict.fromkeys(lost.ids)
        self._ids = dict.fromkeys(islice(self._ids, max(0, len(self._ids) - _REPEATS_MAX), None))

    def skip(self, messages: list[TopicMessage]) -> list[TopicMessage]:
        """Leave out the repeats at the start. A confirmation counts messages, so it cannot pass over later ones."""
        if not self._ids:
            return messages
        return list(dropwhile(lambda each: each.id in self._ids, messages))
