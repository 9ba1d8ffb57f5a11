"""Messages over the receiver's size limit, which fail alone instead of ending their link (docs/spec/frame.md). Pure.

A member with a higher limit sends such messages in good faith, for example while a raised limit is rolled out.
"""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from dep2p.errors import ErrorCode, ProtocolError
from dep2p.errors.size_advice import RAISE_AT_RECEIVER


class OversizedError(ProtocolError):
    """A body states a size over the limit. The frames behind it can still be read."""

    size_bytes: int = 0
    is_skipped: bool = False
    """Whether the decoder has skipped it, and so has asked the guard already."""


class SizeGuard(Struct, frozen=True):
    """How one link treats messages over its node's limit."""

    may_skip: Callable[[int], bool]
    """Notes a message of this size, and returns whether it fails alone. Otherwise it is a violation."""
    advice: str = RAISE_AT_RECEIVER

    def excuses(self, error: OversizedError) -> bool:
        """Whether the message of this error fails alone. Ask once for each message."""
        return error.is_skipped or self.may_skip(error.size_bytes)

    def refusal(self, what: str, size_bytes: int) -> str:
        """Return the text of the error with which one message fails."""
        return f"{what} of {size_bytes} bytes is too large. {self.advice}"


STRICT: Final = SizeGuard(lambda _size_bytes: False)
"""For a peer without a budget."""


def too_large(bytes_max: int, size_bytes: int, *, is_skipped: bool = False) -> OversizedError:
    """Return the error of a body over its cap."""
    text = f"a body over {bytes_max} bytes is not allowed here. {RAISE_AT_RECEIVER}"
    error = OversizedError(text, ErrorCode.MESSAGE_TOO_LARGE)
    error.size_bytes, error.is_skipped = size_bytes, is_skipped
    return error
