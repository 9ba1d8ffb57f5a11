"""Values of options that need no conversion skip Typer's converters, and wrong numbers get a plain error.

Newer versions of Typer load pydantic for the first value of any option, even None: 0.1 s and 9 MB for each command and
daemon. Typer still converts and checks all that a user types, apart from texts and plain numbers in their range.
"""

import re
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from typing import Any, Final

import typer

from dep2p.cli.framework.quantities import TimeParser

_PLAIN_NUMBERS: Final = {int: r"[0-9]{1,15}", float: r"[0-9]{1,15}(\.[0-9]{1,15})?"}


class _PlainValues:
    """Stands in for a parameter's converter, and builds the real one when a value first needs it."""

    def __init__(self, parameter: Any) -> None:
        self._converter = parameter.get_runtime_param
        parameter.get_runtime_param = lambda: self

    def coerce(self, value: Any, param: Any, ctx: object) -> object:
        if value is None:
            return () if param.multiple or param.nargs == -1 else None
        kind = param.type_descriptor.annotation
        parser = param.type_descriptor.parameter_info.parser
        if parser is Path:  # a path that the command checks itself
            return Path(value)
        if isinstance(parser, TimeParser):
            return parser(value)
        if parser is None:
            if isinstance(value, Enum):  # a default
                return value
            if kind in (str, int, float) and type(value) is kind:  # a number is a default: users type texts
                return value
            if kind in (int, float) and isinstance(value, str) and re.fullmatch(_PLAIN_NUMBERS[kind], value):
                number = kind(value)
                if (param.min is None or param.min <= number) and (param.max is None or number <= param.max):
                    return number
            if kind == list[str] and type(value) in (list, tuple):
                return list(value)
        try:
            return self._converter().coerce(value, param=param, ctx=ctx)
        except typer.BadParameter as error:
            if parser is None and kind in (int, float):
                error.message = _not_a_number(value, kind, param.min, param.max)
            elif parser is None and kind == list[int]:
                wrong = [each for each in value if not re.fullmatch(_PLAIN_NUMBERS[int], each)] or value
                error.message = _not_a_number(wrong[0], int, param.min, param.max)
            raise


def _not_a_number(value: object, kind: type, low: float | None, high: float | None) -> str:
    """Name the value and what is allowed; pydantic's message has neither the value nor both bounds."""
    allowed = "a whole number" if kind is int else "a number"
    if low is not None:
        allowed += f" of {low} or more" if high is None else f" from {low} to {high}"
    elif high is not None:
        allowed += f" of {high} or less"
    return f"{value!r} is not {allowed}"


def pass_plain_values(parameters: Iterable[Any]) -> None:
    """Wrap the converters of these parameters, in the versions of Typer that have them."""
    for parameter in parameters:
        if hasattr(parameter, "get_runtime_param") and "get_runtime_param" not in vars(parameter):
            _PlainValues(parameter)
