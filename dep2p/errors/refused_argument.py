"""The error of an argument that another member's queue has refused.

Programs expect a plain `ProtocolError` and its code, but the remedy is that of a local queue's ``ValueError``.
"""

from typing import Final

from dep2p.errors import ProtocolError

_MARK: Final = "_is_about_argument"


def refused_argument(text: str) -> ProtocolError:
    """Return the error for a broker's refusal."""
    error = ProtocolError(text)
    vars(error)[_MARK] = True
    return error


def is_refused_argument(error: BaseException) -> bool:
    """Whether the caller is at fault, and neither node has broken the protocol."""
    return _MARK in vars(error)
