"""Which messages of a lane a full session has dropped, in the form in which a broker stores that. Pure.

A lane repeats a message until the node's programs have handled it too, perhaps after a restart. The sessions must then
not get it again, and its sender must still hear of the refusal.

>>> stored = with_refusal(with_refusal(b"", b"run", 4), b"run", 6)
>>> [was_refused(stored, b"run", number) for number in (4, 5, 6)]
[True, False, True]
"""

from typing import Final

from msgspec import Struct, msgpack

_SPANS_MAX: Final = 256
"""Beyond this, the oldest two become one that covers both: a receipt may fail wrongly, but never succeed wrongly."""
_ANY_NUMBERING: Final = b""


class _Span(Struct, array_like=True):
    numbering: bytes
    low: int
    high: int


def _spans(stored: bytes) -> list[_Span]:
    return msgpack.decode(stored, type=list[_Span]) if stored else []


def with_refusal(stored: bytes, numbering: bytes, number: int) -> bytes:
    """Add a message. ``numbering`` is its run, or the epoch of its link."""
    spans = _spans(stored)
    if spans and (spans[-1].numbering, spans[-1].high + 1) == (numbering, number):
        spans[-1].high = number
    else:
        spans.append(_Span(numbering, number, number))
    if len(spans) > _SPANS_MAX:
        first, second = spans[:2]
        common = first.numbering if first.numbering == second.numbering else _ANY_NUMBERING
        spans[:2] = [_Span(common, min(first.low, second.low), max(first.high, second.high))]
    return msgpack.encode(spans)


def was_refused(stored: bytes, numbering: bytes, number: int) -> bool:
    """Whether `with_refusal` has added a message."""
    return any(
        each.numbering in (numbering, _ANY_NUMBERING) and each.low <= number <= each.high for each in _spans(stored)
    )
