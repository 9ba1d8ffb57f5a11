"""How many unacknowledged jobs each worker of a shared subscription may have at one site.

A narrow window leaves jobs for the workers that join later. But a worker that acknowledges in batches waits for more
jobs than that, while the broker waits for it. So the window doubles whenever all workers are full and none of them
finishes anything. It is the same for all of them: if only one got more, it would have room from then on, and the others
would wait for ever.

A slow or stuck worker looks the same at first. To limit what it takes, each doubling needs twice the time, and a window
in which jobs have been finished needs much longer.
"""

from typing import Final

from dep2p.protocols.mqtt.session import IN_FLIGHT_MAX, MqttSession

_FIRST_JOBS: Final = 32
_FIRST_STALL_S: Final = 2.0
_PROVEN_STALL_S: Final = 60.0


class JobWindow:
    """The window of the workers that state no Receive Maximum below the broker's. Others keep their own."""

    def __init__(self) -> None:
        self._jobs = _FIRST_JOBS
        self._is_proven = False
        self._stalled_since_s: float | None = None
        self._finished: dict[MqttSession, int] = {}

    def has_room(self, worker: MqttSession) -> bool:
        """Whether a worker may get another job."""
        if worker.outlet is None:
            return False
        stated = worker.outlet.receive_max
        most = self._jobs if stated == IN_FLIGHT_MAX else stated
        return worker.backlog.count < most and worker.backlog.has_room(0)

    def review(self, workers: list[MqttSession], now: float, *, is_busy: bool) -> bool:
        """Return whether the window has changed. ``is_busy``: no worker of any site has room."""
        before, self._finished = self._finished, {each: each.backlog.finished for each in workers}
        if not before.keys() <= self._finished.keys():  # the one that has left may have been the reason for its width
            self._resize(_FIRST_JOBS)
            return True
        has_progress = any(self._finished[each] != count for each, count in before.items())
        self._is_proven |= has_progress
        is_the_limit = any(each.backlog.count >= self._jobs for each in workers)
        if has_progress or not is_the_limit or any(map(self.has_room, workers)):
            self._stalled_since_s = None
        elif self._stalled_since_s is None:
            # Only the start depends on other sites, or the first of them to widen its window would strand this one.
            self._stalled_since_s = now if is_busy else None
        elif self._jobs < IN_FLIGHT_MAX and abs(now - self._stalled_since_s) >= self._patience_s():
            self._resize(2 * self._jobs)
            return True
        return False

    def _patience_s(self) -> float:
        return _PROVEN_STALL_S if self._is_proven else _FIRST_STALL_S * self._jobs / _FIRST_JOBS

    def _resize(self, jobs: int) -> None:
        assert _FIRST_JOBS <= jobs <= IN_FLIGHT_MAX
        self._jobs, self._is_proven, self._stalled_since_s = jobs, False, None
