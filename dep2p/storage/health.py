"""The health of a store of any kind: its last error, and the age of the call that it has not answered yet.

Ages are real time. A test's virtual clock may jump while a thread works, and that must not look like a frozen store.
"""

import logging
import math
from typing import Final

from dep2p.base.seams import time
from dep2p.errors import StoreError, StoreFullError

logger: logging.Logger = logging.getLogger("dep2p.storage")

SILENT_S: Final = 5.0
"""A store whose call has taken this long is reported as failing, and a stopping node no longer waits for it."""
LAST_CALL_S: Final = 1.0
"""Seconds that a stopping node still waits for a call once its drain time is over."""
_ROOM_S: Final = 10.0
"""Seconds without a refusal after which the log says that a full store accepts messages again."""
_OUTAGE_S: Final = 30.0
"""How long an error keeps the node unready. A persistent error recurs sooner than that."""


class StoreHealth:
    """What the log, `dep2p check` and ``/readyz`` say about one store."""

    def __init__(self, location: str) -> None:
        self.location = location
        self.error: StoreError | None = None
        """The last error, until a write succeeds."""
        self._started_s: float | None = None
        self._error_s = 0.0
        self._logged = ""
        """The error that the log last reported, until the log has reported the recovery."""
        self._full_s: float | None = None
        """The time of the last error, if the store was full."""
        self._no_room = ""
        """The last error, if the store was full and has taken no message since. Other writes still succeed then."""
        self._is_silence_logged = False
        self._stop_by_s = math.inf

    def stop_within(self, seconds: float) -> None:
        """Note the node's drain time. Even after a very short one, the last writes get `SILENT_S`."""
        self._stop_by_s = time.monotonic() + max(seconds, SILENT_S)

    @property
    def delays_stop(self) -> bool:
        """Whether a stopping node should no longer wait for the call in progress."""
        return self.call_age_s >= (LAST_CALL_S if time.monotonic() >= self._stop_by_s else SILENT_S)

    def begin_call(self) -> None:
        """Note, in the call's thread, that it enters the store."""
        self._started_s = time.monotonic()

    def end_call(self) -> None:
        """Note, in the call's thread, that the store has returned."""
        self._started_s = None

    @property
    def call_age_s(self) -> float:
        """Seconds since the call in progress began; 0 without one."""
        started_s = self._started_s
        return 0.0 if started_s is None else time.monotonic() - started_s

    @property
    def is_silent(self) -> bool:
        """Whether the call in progress has taken `SILENT_S`."""
        return self.call_age_s >= SILENT_S

    @property
    def silence(self) -> str:
        """The call in progress, described as a problem."""
        return f"{self.location} does not answer: a call to the store has been waiting for {self.call_age_s:.0f} s"

    @property
    def problem(self) -> str:
        """Why the store fails; empty while it works."""
        # Nothing may be written after space was freed. A disk that is still full has a finding of its own.
        if self.error is not None and not (isinstance(self.error, StoreFullError) and self.is_problem_old):
            return str(self.error)
        if self.is_silent:
            return self.silence
        return self._no_room if self._is_error_recent else ""

    @property
    def is_problem_old(self) -> bool:
        """Whether the `problem` is an error that has not recurred, and that only the next write could clear."""
        return self.error is not None and not (self._is_error_recent or self.is_silent)

    @property
    def _is_error_recent(self) -> bool:
        return time.monotonic() < self._error_s + _OUTAGE_S

    @property
    def is_down(self) -> bool:
        """Whether the `problem` is a reason to send work to other nodes.

        A full store is not, because it needs its consumers. Nor is one refused message, or an old error that only the
        next write could clear.
        """
        error = self.error
        if error is None or error.is_about_batch or isinstance(error, StoreFullError):
            return self.is_silent
        return not self.is_problem_old

    def note_waiting(self) -> None:
        """Log a silent store, once."""
        if self.is_silent and not self._is_silence_logged:
            self._is_silence_logged = True
            logger.error("%s. Check its disk or its server", self.silence)

    def note_answer(self) -> None:
        """Log that a silent store has answered. After an error, `note_success` logs the recovery."""
        if self._is_silence_logged and self.error is None:
            self._is_silence_logged = False
            logger.warning("%s answers again", self.location)

    def note_error(self, error: StoreError, now_s: float) -> None:
        """Keep an error, and log it unless it repeats the last one."""
        self.error, self._error_s = error, time.monotonic()
        self._full_s = now_s if isinstance(error, StoreFullError) else None
        self._no_room = "" if self._full_s is None else str(error)
        if self._logged != str(error):
            self._logged = str(error)
            logger.error("%s", error)

    def note_success(self, now_s: float, *, took_messages: bool = False) -> None:
        """Clear the error after a successful write."""
        self.error, self._is_silence_logged = None, False
        if took_messages:
            self._no_room = ""
        # A full disk accepts acknowledgements, and sometimes a message. Neither is logged as a recovery.
        if self._logged and (self._full_s is None or (took_messages and now_s >= self._full_s + _ROOM_S)):
            self._logged = ""
            logger.info("the store is working again")
