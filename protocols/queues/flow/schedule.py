"""A schedule as its queue stores it: the times, the message, and the progress. Pure."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from dep2p.base.arguments import plain_text


class Timing(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The times of a schedule: ``Timing(cron="30 2 * * MON-FRI", time_zone="Europe/Berlin")``, ``Timing(every_s=300)``.

    Raises ``ValueError`` unless it has exactly one of ``cron`` and ``every_s``.
    """

    cron: Annotated[str, Meta(max_length=256)] = ""
    """Minute, hour, day, month and weekday, as in Debian's crontab(5); or ``@hourly``, ``@daily`` and so on. Of six
    fields, the first is the second."""
    every_s: Annotated[int, Meta(ge=0, le=315_360_000)] = 0
    """Seconds between runs. An interval of whole days keeps its time of day in the time zone."""
    start_s: Annotated[int, Meta(ge=0, le=2**33)] = 0
    """The time, in Unix seconds, before which there is no run and from which an interval is counted; 0: now."""
    time_zone: Annotated[str, Meta(max_length=64)] = "UTC"
    """A time zone name from the IANA database."""
    missed: Literal["latest", "all", "skip"] = "latest"
    """Which runs to catch up on after the broker was down or the queue was full: the latest one; all (the last 1,000);
    or none that is more than a minute late."""

    def __post_init__(self) -> None:
        if bool(self.cron) is bool(self.every_s):
            raise ValueError("a schedule needs either `cron` or `every_s`")


class FormerProgress(Struct, frozen=True, kw_only=True):
    """The fields of a `StoredSchedule` before the clock went back. They apply again if that clock was the wrong one."""

    publisher: bytes
    made_s: int
    next_s: int
    last_s: int
    destination: str

    @property
    def reached_s(self) -> int:
        """The time up to which no run is left to publish."""
        return max(self.made_s, self.last_s)


class StoredSchedule(Struct, frozen=True, kw_only=True):
    """A schedule. Times are Unix seconds."""

    timing: Timing
    body: bytes
    attributes: bytes
    publisher: bytes
    """Its secret name as a producer. A run's time is its number, so that the queue takes each run once."""
    made_s: int
    next_s: int
    """The first run that is neither published nor given up; 0: there is none."""
    last_s: int = 0
    runs: int = 0
    missed: int = 0
    destination: str = ""
    """The shard that knows its numbers, in a queue on several nodes."""
    set_by: str = ""
    """The member that set it last, by peer id; empty for the broker's own programs."""
    former: tuple[FormerProgress, ...] = ()
    """Its progress before each restart from an earlier time, until the clock has passed that again."""


def schedule_key(first_partition: int, name: str) -> str:
    """Return the key of a schedule's definition in the store."""
    return f"schedule/{first_partition}/{plain_text(name)}"
