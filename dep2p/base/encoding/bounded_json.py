"""Decodes JSON from another party at a cost in proportion to its size. Pure.

``[]`` has two bytes, and Python needs about forty times as many to hold it. Arrays and objects are therefore counted
before any is built.
"""

import json
import re
from collections.abc import Callable
from itertools import islice
from typing import Final

_CONTAINERS_FREE: Final = 32_768
"""Arrays and objects that any document may have."""
_CHARS_PER_CONTAINER: Final = 32
"""A document may have one more for each so many characters."""
_UP_TO_CONTAINER: Final = re.compile(r'(?:[^"\[{]++|"(?:[^"\\]++|\\.)*+"?)*+(?:[\[{]|\Z)', re.DOTALL)
"""Skips strings. It never backtracks, and always matches, so no character is read twice."""


def decode_json(raw: bytes, parse_constant: Callable[[str], object] | None = None, *, extra: int = 0) -> object:
    """Decode as `json.loads` does. Raises ``ValueError``, also for too many arrays and objects, or too deep ones.

    ``extra`` allows that many more arrays and objects.
    """
    text = raw.decode("utf-8-sig", "surrogatepass")
    most = _CONTAINERS_FREE + extra + len(text) // _CHARS_PER_CONTAINER
    is_dense = len(text) > most and text.count("[") + text.count("{") > most
    if is_dense and next(islice(_UP_TO_CONTAINER.finditer(text), most + 1, None), None):
        raise ValueError(f"it has more than {most} arrays and objects: send fewer values in one call")
    try:
        value: object = json.loads(text, parse_constant=parse_constant)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    return value
