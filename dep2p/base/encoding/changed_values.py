"""Refuses the values that an encoder has written as something else: infinity as ``null``, a secret as asterisks. Pure.

The encoders have no hook for either. So a body that shows ``null`` or asterisks is compared with its value, and is
refused if it has more of them than the value explains. A serializer that sends the real thing thus passes.
"""

import json
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, cast

import msgspec

_MASK: Final = "**********"
"""What pydantic writes for a secret."""
_MASK_JSON: Final = f'"{_MASK}"'.encode()
_PLUS_INFINITY, _MINUS_INFINITY = msgspec.msgpack.encode(math.inf), msgspec.msgpack.encode(-math.inf)


def refuse_masked_secret(model: Any, body: bytes) -> None:
    """Raises ``ValueError`` if ``body``, the JSON of a pydantic model, has asterisks in place of a secret."""
    if _MASK_JSON not in body:
        return
    leaves = list(_leaves(_fields_of(model)))
    has_secret = any(hasattr(type(each), "get_secret_value") for each in leaves)
    if has_secret and body.count(_MASK_JSON) > sum(isinstance(each, str) and each == _MASK for each in leaves):
        raise ValueError(
            "a secret would arrive as asterisks. Give its field a field_serializer that returns get_secret_value(), "
            "or leave it out with Field(exclude=True)"
        )


class InfinityCheck:
    """Finds infinity in a value. NaN passes as ``null``, since it stands for a missing value, as in pandas."""

    def __init__(self, encodable: Callable[[object], object]) -> None:
        """``encodable`` converts a value that msgspec does not know, or raises ``TypeError``."""
        self._encodable = encodable
        self._pack = msgspec.msgpack.Encoder(enc_hook=self._plain).encode

    def require_finite(self, value: object, body: bytes) -> None:
        """Raises ``ValueError`` if ``body``, the JSON of ``value``, has ``null`` in place of infinity."""
        if not self.is_suspect(value):
            return
        leaves = list(_leaves(msgspec.to_builtins(value, enc_hook=self._plain)))
        floats = [each for each in leaves if isinstance(each, float)]
        explained = leaves.count(None) + sum(map(math.isnan, floats))
        if any(map(math.isinf, floats)) and _nulls_in(body) > explained:
            raise ValueError("infinity would arrive as None. Send None, a large number, or the number as text")

    def is_suspect(self, value: object) -> bool:
        """Whether a value may hold infinity. MessagePack keeps it, and is many times as fast as a walk in Python."""
        with suppress(OverflowError):  # it has no integers beyond 64 bits
            packed = self._pack(value)
            return _PLUS_INFINITY in packed or _MINUS_INFINITY in packed
        return True

    def _plain(self, value: object) -> object:
        if hasattr(type(value), "__pydantic_serializer__"):
            return "" if type(fields := _fields_of(value)) is type(value) else fields  # a URL has no fields
        try:
            return self._encodable(value)
        except TypeError:  # a field that only pydantic can write, such as a path
            return ""


def _nulls_in(body: bytes) -> int:
    try:
        return list(_leaves(json.loads(body))).count(None)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def _fields_of(model: Any) -> object:
    try:
        return model.__pydantic_serializer__.to_python(model, warnings=False)
    except TypeError, RuntimeError:  # pydantic turns models into dicts, which no set can hold, and no key can be
        return _with_fields(list(getattr(model, "__dict__", {}).values()))


def _with_fields(values: list[object]) -> list[object]:
    return [_fields_of(each) if hasattr(type(each), "__pydantic_serializer__") else each for each in _leaves(values)]


def _leaves(value: object) -> Iterator[object]:
    parts = [value]
    while parts:
        if isinstance(part := parts.pop(), dict):
            parts += cast(dict[object, object], part).values()
        elif isinstance(part, list | tuple | set | frozenset):
            parts += cast(list[object], part)
        else:
            yield part
