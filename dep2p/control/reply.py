"""The base of the replies of the control API."""

from msgspec import Struct


class Reply(Struct, frozen=True, kw_only=True):
    """An answer, a part of one, or a line of one."""
