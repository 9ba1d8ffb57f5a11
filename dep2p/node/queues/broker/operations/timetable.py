"""The times of a schedule's runs, in Unix seconds. cronsim reads cron expressions, and follows Debian's cron where the
clock changes: a time that is skipped runs right after the change, and a time that comes twice runs once."""

import re
from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import count, islice, takewhile
from typing import Final
from zoneinfo import ZoneInfo

lazy from cronsim import CronSim, CronSimError

from dep2p.protocols.queues.flow.schedule import Timing

_DAY_S: Final = 86_400
_LATE_S: Final = 60
_MADE_UP_MAX: Final = 1_000
_COUNTED_MAX: Final = 10_000
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_UP_TO_SUNDAY: Final = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-(?:SUN|0)\b(?=\S*\s*$)", re.IGNORECASE)
"""A range in the last field that ends with Sunday, which cronsim takes there only as 7."""


class Timetable:
    """The runs of one timing. It and its methods raise ``ValueError`` for a wrong time zone or expression."""

    def __init__(self, timing: Timing, made_s: int) -> None:
        self._timing = timing
        self._first_s = timing.start_s or made_s + timing.every_s
        try:
            self._zone = ZoneInfo(timing.time_zone)
        except KeyError, ValueError, OSError:
            raise ValueError(f"unknown time zone {timing.time_zone!r}: write it like Europe/Berlin") from None

    def after(self, unix_s: int) -> int:
        """Return the first run after a time; 0 when there is none within 50 years."""
        unix_s = max(unix_s, self._first_s - 1)
        return next((each for each in self._runs(unix_s, 1) if each > unix_s), 0)

    def due(self, next_s: int, now_s: int) -> tuple[list[int], int, int]:
        """Divide the runs from ``next_s`` to now by the policy. Returns those to publish, the number of the others, and
        the run that follows them all."""
        later = takewhile(lambda each: each > next_s, self._runs(now_s + 1, -1))
        runs = sorted({next_s, *(each for each in islice(later, _COUNTED_MAX) if each <= now_s)})
        if self._timing.missed == "skip":
            kept = [each for each in runs[-1:] if now_s - each <= _LATE_S]
        else:
            kept = runs[-_MADE_UP_MAX if self._timing.missed == "all" else -1 :]
        return kept, len(runs) - len(kept), self.after(runs[-1])

    def _runs(self, unix_s: int, direction: int) -> Iterator[int]:
        """Yield the runs from about a time on, forwards (1) or backwards (-1)."""
        every_s, cron = self._timing.every_s, self._timing.cron
        if every_s:
            return map(self._interval_run, count((unix_s - self._first_s) // every_s - direction, direction))
        expression = _UP_TO_SUNDAY.sub(r"\1-7", _NICKNAMES.get(cron, cron))
        try:
            runs = CronSim(expression, datetime.fromtimestamp(unix_s, self._zone), direction < 0)
        except (CronSimError, ValueError) as error:
            raise ValueError(
                f"{cron!r} is not a cron expression ({error}): write minute, hour, day, month and weekday, like "
                "'30 2 * * MON-FRI'"
            ) from None
        return (int(each.timestamp()) for each in runs)

    def _interval_run(self, index: int) -> int:
        every_s = self._timing.every_s
        if every_s % _DAY_S or not index:
            return self._first_s + index * every_s
        return int((datetime.fromtimestamp(self._first_s, self._zone) + timedelta(seconds=index * every_s)).timestamp())
