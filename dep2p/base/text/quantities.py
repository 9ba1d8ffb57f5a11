"""Times and sizes as people write them, in flags and in the configuration."""

import math
import re
from typing import Final

HISTORY_MAX_S: Final = 1e11
"""The longest time for which history is kept or read: about 3,000 years."""
_NUMBER: Final = r"\+?(?:\d[\d_]*\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
_SECONDS: Final = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600.0),
    **dict.fromkeys(("d", "day", "days"), 86_400.0),
    **dict.fromkeys(("w", "week", "weeks"), 604_800.0),
}
_CHARACTERS_MAX: Final = 64
_BYTE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")


def finite_history_s(seconds: float) -> float:
    """Take ``math.inf`` as the longest time of history, since JSON has no infinity."""
    return HISTORY_MAX_S if seconds == math.inf else seconds


def byte_count(count: float) -> str:
    """``14 B``, ``1.0 GiB``."""
    unit = 0
    while count >= 1024 and unit < len(_BYTE_UNITS) - 1:
        count /= 1024
        unit += 1
    return f"{count:.0f} B" if unit == 0 else f"{count:.1f} {_BYTE_UNITS[unit]}"


def seconds_of(text: str) -> float | None:
    """Return the seconds of a time, or None when it is none. ``1M`` is none, because it could mean a month.

    >>> seconds_of("90"), seconds_of("500ms"), seconds_of("1h30m"), seconds_of("2 days"), seconds_of("1M")
    (90.0, 0.5, 5400.0, 172800.0, None)
    """
    text = text.strip()
    if len(text) > _CHARACTERS_MAX:
        return None
    try:
        if re.fullmatch(_NUMBER, text):
            return float(text)
        part = rf"({_NUMBER})\s*([A-Za-z]+)\s*"
        parts: list[tuple[str, str]] = re.findall(part, text)
        if not parts or re.sub(part, "", text) or any(unit == "M" for _, unit in parts):
            return None
        return sum(float(number) * _SECONDS[unit.lower()] for number, unit in parts)
    except KeyError, ValueError:
        return None


def bytes_of(text: str) -> int | None:
    """Return the bytes of a size, or None when it is none. Every unit is a power of 1024.

    >>> bytes_of("65536"), bytes_of("64k"), bytes_of("2MiB"), bytes_of("1.5 KB"), bytes_of("1,5M")
    (65536, 65536, 2097152, 1536, None)
    """
    text = text.strip().lower()
    found = re.fullmatch(rf"({_NUMBER})\s*(?:([kmgt])i?)?(?:b|bytes?)?", text) if len(text) <= _CHARACTERS_MAX else None
    if found is None:
        return None
    try:
        return int(float(found[1]) * (1 << 10 * " kmgt".index(found[2] or " ")))
    except ValueError, OverflowError:
        return None
