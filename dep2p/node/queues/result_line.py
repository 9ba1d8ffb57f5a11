"""Sends the large results of one subscription no faster than its link carries them.

Frames keep their order, so touches and heartbeats would wait behind the results that a thin link has yet to carry, and
their jobs would time out. So only about a second's worth of results is on its way at a time, a larger result goes in
pieces, and the jobs that wait for their turn are renewed.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.node.queues.call_watch import waiting_for_member
from dep2p.node.queues.types import CONFIRM_TIMEOUT_S, not_confirmed
from dep2p.protocols.queues.jobs import RESULT_BYTES_MAX, JobValue, is_large
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle, Settled

_FLIGHT_S: Final = 1.5
"""How long the results that are on their way should take, beyond the round trip."""
_ROUND_TRIP_MAX_S: Final = 3.0
"""Of the quickest flight, so much may be distance. If it was a hiccup instead, later flights must not take as long."""
_WINDOW_MIN: Final = 8_192
_WINDOW_MAX: Final = RESULT_BYTES_MAX + _WINDOW_MIN
"""No more, since a link can become thin at any moment."""
_GROWTH_MAX: Final = 4.0
_SLOWEST_BYTES_PER_S: Final = 2_000
_FIRST_RENEWAL_S: Final = 0.5
_RENEWAL_SHARE: Final = 1 / 3
_WAITS: Final = JobValue("bytes", b"")
"""As the value of a touch, it says that the job is done and its result will follow."""

_Key = tuple[int, int]
_Confirm = Callable[[Sequence[DeliveryResult]], Awaitable[Settled]]


class ResultLine:
    """The results that wait for the link, in the order of their calls."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self.takes_pieces: bool = False
        """Whether the present broker does."""
        self._turn = trio.StrictFIFOLock()
        self._landed = trio.lowlevel.ParkingLot()
        self._window = _WINDOW_MIN
        self._quickest_s = math.inf
        self._flying = 0
        """The bytes of values that the broker has not confirmed yet."""
        self._renew_at: dict[_Key, float] = {}
        """The jobs whose results have not left."""

    async def confirm(self, results: Sequence[DeliveryResult], at_once: _Confirm) -> Settled:
        """Do as `Consumer.confirm`, by ``at_once``. Raises StoreUnknownError if the broker stops answering."""
        if not any(is_large(each.value) for each in results):
            return await at_once(results)
        keys = [(each.partition, each.seq) for each in results if each.value is not None]
        self._renew_at.update(dict.fromkeys(keys, trio.current_time() + _FIRST_RENEWAL_S))
        try:
            with waiting_for_member():
                return await self._send(deque(results), at_once)
        finally:
            for key in keys:
                self._renew_at.pop(key, None)

    async def _send(self, left: deque[DeliveryResult], at_once: _Confirm) -> Settled:
        answer = Settled(0, [], [])
        async with self._turn:
            while self._flying + sum(map(_size, left)) > self._window:
                if self._flying:
                    await self._landed.park()
                elif _size(left[0]) > self._window and self.takes_pieces:
                    await self._send_piece(left, at_once, answer)
                else:
                    await self._fly(self._take_fitting(left), at_once, answer)
                if not left:
                    return answer
        await self._fly(list(left), at_once, answer)  # the next call need not wait for this answer
        return answer

    def _take_fitting(self, left: deque[DeliveryResult]) -> list[DeliveryResult]:
        taken = [left.popleft()]
        room = self._window - _size(taken[0])
        while left and (room := room - _size(left[0])) >= 0:
            taken.append(left.popleft())
        return taken

    async def _send_piece(self, left: deque[DeliveryResult], at_once: _Confirm, answer: Settled) -> None:
        """Send the beginning of the first result, and leave the rest of it in its place."""
        result, size = left.popleft(), self._window
        value = result.value
        assert value is not None
        piece = replace(result, kind=Settle.TOUCH, value=replace(value, body=value.body[:size]))
        await self._fly([piece], at_once, of_piece := Settled(0, [], []))
        answer.refused.extend(of_piece.refused)
        if not of_piece.refused:
            left.appendleft(replace(result, value=JobValue(value.form, value.body[size:], value.offset + size)))

    async def _fly(self, results: list[DeliveryResult], at_once: _Confirm, answer: Settled) -> None:
        """Send results behind the renewals that are due, and add what the broker says of them to ``answer``."""
        keys, size = {(each.partition, each.seq) for each in results}, sum(map(_size, results))
        for each in results:
            if each.kind != Settle.TOUCH:
                self._renew_at.pop((each.partition, each.seq), None)
        began_s = trio.current_time()
        due = [key for key, at in self._renew_at.items() if at <= began_s and key not in keys]
        self._renew_at.update(dict.fromkeys(due, math.inf))
        touches = [DeliveryResult(Settle.TOUCH, *key, value=_WAITS if self.takes_pieces else None) for key in due]
        self._flying += size
        was_full = 2 * self._flying >= self._window
        try:
            with trio.fail_after(CONFIRM_TIMEOUT_S + self._flying / _SLOWEST_BYTES_PER_S):
                settled = await at_once([*touches, *results])
        except trio.TooSlowError:
            raise not_confirmed(self._queue) from None
        finally:
            self._flying -= size
            self._landed.unpark_all()
            self._renew_at.update({key: began_s for key in due if key in self._renew_at})
        for partition, seq, left_ms in settled.touched:
            if (partition, seq) in self._renew_at:
                self._renew_at[partition, seq] = began_s + left_ms / 1000 * _RENEWAL_SHARE
        self._adapt(trio.current_time() - began_s, was_full=was_full)
        answer.refused.extend(each for each in settled.refused if each[:2] in keys)
        answer.touched.extend(each for each in settled.touched if each[:2] in keys)

    def _adapt(self, took_s: float, *, was_full: bool) -> None:
        self._quickest_s = min(self._quickest_s, took_s)
        if self.takes_pieces:  # otherwise no flight may have been small enough to show the round trip
            took_s -= min(self._quickest_s, _ROUND_TRIP_MAX_S)
        if was_full or took_s > _FLIGHT_S:  # a small flight that was quick says nothing about a larger one
            factor = _FLIGHT_S / max(took_s, _FLIGHT_S / _GROWTH_MAX)
            self._window = max(_WINDOW_MIN, min(_WINDOW_MAX, int(self._window * factor)))


def _size(result: DeliveryResult) -> int:
    return 0 if result.value is None else len(result.value.body)
