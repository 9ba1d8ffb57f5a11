"""What a collector and the pipelines that follow its folder tell each other. Functions block, and raise ``OSError``.

The collector *opens* an hour's folder in its log before it stores a piece there, so a pipeline lists only open hours.
When no more pieces can arrive, it *seals* the hour with a new, higher mark. A pipeline that has read the open hours of
a log acknowledges the log's mark. Once all have done so, the collector merges the hour's pieces and closes it.
Specification: ``docs/spec/trace.md``.
"""

import socket
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dep2p.base.files.checksums import checked_text, with_checksum_line
from dep2p.base.files.formats import TRACE_HOURS, LaterReleaseError
from dep2p.traces.places import Place, PlaceError

_HOURS: Final = "_collector/hours.json"
_READERS: Final = "_collector/readers"

_Hour = Annotated[str, Meta(pattern=r"^date=\d{4}-\d\d-\d\d/hour=\d\d$")]
_Count = Annotated[int, Meta(ge=0, lt=2**62)]


class _Versioned(Struct, frozen=True, kw_only=True):
    version: int = TRACE_HOURS.version
    oldest_reader: str | None = None


class OpenHour(Struct, frozen=True):
    """An hour's folder that may hold unread pieces."""

    arrived_s: _Count
    """The end of the hour, on the collector's clock, in which its last piece arrived."""
    sealed: _Count = 0
    """The mark with which it was sealed; 0 while pieces may arrive."""


class HourLog(_Versioned, frozen=True, kw_only=True):
    """The collector's log. Hours are named ``date=YYYY-MM-DD/hour=HH``."""

    mark: _Count
    open: dict[_Hour, OpenHour]
    untimely: dict[_Hour, _Count] = {}
    """``arrived_s`` of the sealed and closed hours whose last piece came in another hour than their own."""


class TraceReader(_Versioned, frozen=True, kw_only=True):
    """A pipeline that has read all hours that were sealed with ``mark`` or a lower one."""

    mark: _Count = 0
    label: str = ""


def read_hours(place: Place) -> HourLog | None:
    """Return the collector's log; None if there is none, or it is damaged."""
    return _load(place, _HOURS, HourLog)


def write_hours(place: Place, log: HourLog) -> None:
    """Replace the log. Only the collector does this."""
    _store(place, _HOURS, log)


def is_registered(place: Place, reader: str) -> bool:
    """Whether the collector keeps hours open for this reader. If not, it acknowledges 0, and then lists all hours."""
    return readers_mark(place, reader) is not None


def readers_mark(place: Place, reader: str) -> int | None:
    """Return the mark that a reader has acknowledged; None if it is not registered."""
    found = _load(place, f"{_READERS}/{reader}.json", TraceReader)
    return None if found is None else found.mark


def acknowledge(place: Place, reader: str, mark: int, label: str) -> None:
    """Say that a reader has stored everything that it found in the open hours of the log with this ``mark``.

    ``reader``: a plain word that stays the same across restarts. ``label``: its directory. A new reader replaces an
    earlier one of the same directory and host, which can never return.
    """
    name, own = f"{_READERS}/{reader}.json", TraceReader(mark=mark, label=f"{label!r} on {socket.gethostname()}")
    _store(place, name, own)
    if not mark:
        for other, earlier in readers_of(place).items():
            if other != name and earlier.label == own.label:
                place.remove(other)


def readers_of(place: Place) -> dict[str, TraceReader]:
    """Return the readers by the names of their files. One whose file is damaged has read nothing."""
    names = (name for name in place.sizes(_READERS) if name.endswith(".json") and "/." not in name)
    return {name: _load(place, name, TraceReader) or TraceReader() for name in names}


def _load[Stored: _Versioned](place: Place, name: str, kind: type[Stored]) -> Stored | None:
    try:
        text = checked_text(place.read(name))
        head = msgspec.json.decode(text, type=_Versioned)
        TRACE_HOURS.check(f"{place}/{name}", head.version, head.oldest_reader)
        return msgspec.json.decode(text, type=kind)
    except LaterReleaseError as error:
        raise PlaceError(str(error)) from None
    except FileNotFoundError, NotADirectoryError, ValueError, RecursionError:
        return None


def _store(place: Place, name: str, content: _Versioned) -> None:
    content = msgspec.structs.replace(content, oldest_reader=content.oldest_reader or TRACE_HOURS.oldest_reader)
    place.write(name, with_checksum_line(msgspec.json.encode(content)))
