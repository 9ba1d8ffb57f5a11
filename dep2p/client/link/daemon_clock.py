"""Converts the deadlines in the lines of one feed from the daemon's clock to this machine's."""

from contextlib import suppress
from typing import Final

from msgspec import convert, msgpack

from dep2p.base.system.clocks import boot_s
from dep2p.client.link.shell import LinkShell
from dep2p.control.link import ClockOp
from dep2p.errors import Dep2pError
from dep2p.protocols.control_link.caller import Exchange
from dep2p.protocols.control_link.opening import SILENCE_MAX_S
from dep2p.protocols.timing.peer_clock import PeerClock

_QUESTION: Final = msgpack.encode(ClockOp())


class DaemonClock:
    """The link's welcome is the first reading, so a deadline can be converted even after the link has ended."""

    def __init__(self, link: LinkShell) -> None:
        assert link.core.welcome is not None
        self._link = link
        self._clock = PeerClock(link.opening_s[0])
        self._clock.on_reading(link.core.welcome.boot_s, link.opening_s[1])
        self._question: tuple[Exchange, float] | None = None

    async def converted(self, given: object) -> list[float | None] | float | None:
        """Convert a line's deadline, or its list of them. Cancelling it loses nothing. Raises ``ValueError``."""
        times_s = convert(given if isinstance(given, list) else [given], list[float | None])
        self._take_answer()
        if self._clock.asks(now := boot_s()):
            self._question = self._link.start(_QUESTION, SILENCE_MAX_S), now
        left_s = self._clock.from_peer(min(filter(None, times_s), default=0.0), now) - now
        if self._question is not None and (left_s <= 0 or not self._clock.suits(left_s, now)):
            with suppress(OSError, Dep2pError):  # the earlier reading still holds, and the feed reports a link's end
                await self._link.answer(self._question[0])
            self._take_answer()
            now = boot_s()
        own_s = [None if each is None else self._clock.from_peer(each, now) for each in times_s]
        return own_s if isinstance(given, list) else own_s[0]

    def _take_answer(self) -> None:
        """The answer may have waited here for long, so its drift counts from the question."""
        if self._question is not None and self._question[0].is_over:
            (exchange, asked_s), self._question = self._question, None
            if exchange.answer is None:
                self._clock.on_no_reading()
            else:
                self._clock.on_reading(msgpack.decode(exchange.answer, type=float), asked_s)
