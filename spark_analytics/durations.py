"""Durations in the unit that a person would use. Needs no library."""

from typing import Final

_UNITS: Final = ((172_800, 86_400, "days"), (7_200, 3_600, "h"), (120, 60, "min"), (1, 1, "s"))
"""The seconds from which each unit is used, and its length."""


def unit_of(seconds: float) -> tuple[float, str]:
    """Return the length in seconds and the name of the unit that suits a duration."""
    fitting = ((length_s, unit) for start_s, length_s, unit in _UNITS if round(abs(seconds), 3) >= start_s)
    return next(fitting, (0.001, "ms"))


def duration_text(seconds: float) -> str:
    """Write a duration with about three digits.

    >>> [duration_text(each) for each in (0.00042, 0.0123, 0.25, 1, 75, 600, 86_400, 172_900, -3)]
    ['0.42 ms', '12.3 ms', '250 ms', '1.0 s', '75.0 s', '10.0 min', '24.0 h', '2.0 days', '-3.0 s']
    """
    length_s, unit = unit_of(seconds)
    return f"{round(seconds * 1000, 3):.3g} ms" if unit == "ms" else f"{seconds / length_s:,.1f} {unit}"


def ms_text(value: float | None) -> str:
    """Write a duration that is given in milliseconds, or a dash for none."""
    return "–" if value is None else duration_text(value / 1000)


def us_text(value: float) -> str:
    """Write a duration that is given in microseconds."""
    return duration_text(value / 1e6)
