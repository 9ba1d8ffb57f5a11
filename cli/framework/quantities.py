"""Times and sizes as people write them on a command line."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final, cast

import typer

from dep2p.base.text.quantities import HISTORY_MAX_S, bytes_of, seconds_of
from dep2p.cli.framework.errors import CliError

_EXACT_MAX: Final = 2**53
_DAYS_MAX: Final = 3650


def parse_seconds(text: str, option: str) -> float:
    """Parse ``90``, ``1.5``, ``500ms``, ``2m``, ``1h30m``, ``7d`` as seconds. Raises :class:`CliError`."""
    seconds = seconds_of(text)
    if seconds is None:
        raise CliError(f"{option} {text!r} is not a time: write it like 30, 500ms, 10m, 2h or 7d", "D1001")
    if seconds > _DAYS_MAX * 86_400:
        raise CliError(f"{option} {text!r} is too long: give at most {_DAYS_MAX}d", "D1001")
    return seconds


def parse_history_seconds(text: str, option: str) -> float:
    """Do as `parse_seconds`, and take ``inf`` as the longest time of history."""
    if text.strip().lower() in ("inf", "infinity", "forever"):
        return HISTORY_MAX_S
    try:
        return parse_seconds(text, option)
    except CliError as error:
        raise CliError(f"{error}, or inf for no limit", "D1001") from None


def parse_bytes(text: str, option: str) -> int:
    """Parse ``65536``, ``64k``, ``10M``, ``2G`` as bytes (powers of 1024). Raises :class:`CliError`."""
    size = bytes_of(text)
    if size is None:
        raise CliError(f"{option} {text!r} is not a size: write it like 65536, 64k, 10M or 2G", "D1001")
    return size


def huge_number(parameters: Iterable[Any], values: Mapping[str, object]) -> str:
    """Return the first option or argument whose number or size some calls refuse, with its value; "" for none.

    A command that only counts up to such a number works with it, so it is not refused in advance.
    """
    for parameter in parameters:
        value = values.get(parameter.name)
        for given in cast("list[object]", value) if isinstance(value, list | tuple) else [value]:
            number = bytes_of(given) if isinstance(given, str) and parameter.metavar == "SIZE" else given
            if isinstance(number, int | float) and abs(number) > _EXACT_MAX:
                is_option = parameter.param_type_name == "option"
                return f"{parameter.opts[0] if is_option else parameter.metavar or parameter.name.upper()} {given}"
    return ""


class TimeParser:
    """Reads ``90``, ``500ms`` or ``1h30m`` as a number of units of ``unit_s`` seconds, within a range."""

    __name__ = "time"  # Typer names a parser like a function

    def __init__(self, low: float, high: float, unit_s: float) -> None:
        self._low, self._high, self._unit_s = low, high, unit_s

    def __call__(self, given: str | float) -> float:
        """Raises Typer's usage error."""
        try:
            value = float(given)
        except ValueError:
            seconds = seconds_of(str(given))
            if seconds is None:
                raise typer.BadParameter(f"{given!r} is not a time: write it like 30, 500ms, 10m or 2h") from None
            value = seconds / self._unit_s
        if not self._low <= value <= self._high:
            low_s, high_s = self._low * self._unit_s, self._high * self._unit_s
            allowed = f"of {low_s:g} s or more" if high_s == math.inf else f"from {low_s:g} to {high_s:g} s"
            raise typer.BadParameter(f"{given!r} is not a time {allowed}")
        return value


def time_option(*names: str, help: str, min: float = 0.0, max: float = math.inf, unit_s: float = 1.0) -> object:
    """Declare a ``float`` option that also takes units. ``unit_s`` is the unit of its value and of a plain number."""
    return typer.Option(*names, description=help, metavar="TIME", parser=TimeParser(min, max, unit_s))
