"""Tells a worker's pause from its end, so that `dep2p check` names only the channels that nobody serves. Pure.

=====================================================================  ==========================
The last worker                                                        is expected back within
=====================================================================  ==========================
called `receive`                                                       `PAUSE_MAX_S`
came after a pause, did its work, and stayed for less than that pause  2.5 times that pause
left in any other way                                                  `DEPLOY_S`
=====================================================================  ==========================

A clean stop of the broker stores the first two expectations as a note of the queue, and the next load removes it.
"""

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct

ATTENDANCE_NOTE: Final = "attendance"
PAUSE_MAX_S: Final = 1_200.0
"""After so long, the alert Dep2pChannelFallsBehind fires too."""
DEPLOY_S: Final = 20.0
_PAUSES_ALLOWED: Final = 2.5
"""One run of a cron job may meet a daemon that is restarting."""


class Attendance(Struct, array_like=True):
    """The comings and goings of one channel's workers. Times are Unix seconds, since they outlast the broker."""

    left_s: float = 0.0
    """When the last worker left or polled; 0 if none has."""
    allowed_s: float = 0.0
    arrived_s: float = 0.0
    finished: int = 0
    """The channel's count of finished messages at ``arrived_s``."""

    @property
    def is_periodic(self) -> bool:
        """Whether the workers pause on purpose."""
        return self.allowed_s > DEPLOY_S

    def expects_worker(self, now_s: float) -> bool:
        """Return whether a channel without a consumer is only in a pause."""
        return abs(now_s - self.left_s) < self.allowed_s  # a clock that is set back must not extend it for long

    def poll(self, now_s: float) -> None:
        """Note a call of `receive`."""
        self.left_s, self.allowed_s = now_s, PAUSE_MAX_S

    def arrive(self, now_s: float, finished: int) -> None:
        """Note a consumer that subscribes to a channel which had none."""
        self.arrived_s, self.finished = now_s, finished

    def leave(self, now_s: float, finished: int, *, has_backlog: bool) -> None:
        """Note the end of the last subscribed consumer."""
        pause_s, stay_s = self.arrived_s - self.left_s, now_s - self.arrived_s
        has_worked = finished > self.finished or not has_backlog  # unlike one that crashes at each start
        is_visit = has_worked and stay_s < pause_s <= PAUSE_MAX_S
        # The workers of one cron minute may come one after another, so a short pause does not end a longer rhythm.
        remaining_s = self.left_s + self.allowed_s - now_s if has_worked else 0.0
        self.allowed_s = min(max(_PAUSES_ALLOWED * pause_s if is_visit else 0.0, remaining_s, DEPLOY_S), PAUSE_MAX_S)
        self.left_s = now_s


def encode_attendance(by_channel_id: Mapping[int, Attendance]) -> bytes:
    """Return the note."""
    return msgspec.msgpack.encode(by_channel_id)


def decode_attendance(note: bytes) -> dict[int, Attendance]:
    """Read the note. A damaged one expects no worker."""
    try:
        return msgspec.msgpack.decode(note, type=dict[int, Attendance])
    except msgspec.DecodeError, UnicodeDecodeError:
        return {}
