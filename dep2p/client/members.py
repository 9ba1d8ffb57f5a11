"""Reads the changes of members from the daemon's events."""

from typing import Final

import msgspec

from dep2p.client.models import line_or_lag
from dep2p.control.encoding import fields_of
from dep2p.control.replies import MemberEventLine
from dep2p.protocols.realm.member_update import MemberChange, MemberUpdate
from dep2p.topic_types import Lagged

_PREFIX: Final = "member_"
_KINDS: Final[tuple[MemberChange, ...]] = ("joined", "up", "down", "left", "expired", "changed", "removed")
MEMBER_EVENT_TYPES: Final = ",".join(_PREFIX + kind for kind in _KINDS)


def member_update_of(line: dict[str, object]) -> MemberUpdate | Lagged:
    """Convert a line of the events in `MEMBER_EVENT_TYPES`."""
    read = line_or_lag(line, MemberEventLine)
    if isinstance(read, Lagged):
        return read
    fields = fields_of(read)
    fields["kind"] = read.kind.removeprefix(_PREFIX)
    fields["realm"] = fields.pop("realm_id")
    return msgspec.convert(fields, MemberUpdate)
