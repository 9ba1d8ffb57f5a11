"""Removes the error texts of handlers, which can quote a payload, for a viewer that may not see payloads. Pure."""

from typing import Final

from msgspec.structs import replace

from dep2p.control.monitor import AnyRow, ReliableMessageRow
from dep2p.protocols.capture.condition import AsideCondition
from dep2p.protocols.delivery.outcome_codes import REJECTIONS

_HIDDEN: Final = "a read-only login cannot see why"


def row_without_text(row: AnyRow) -> AnyRow:
    """Return a row without a handler's words."""
    if not (isinstance(row, ReliableMessageRow) and row.code in REJECTIONS):
        return row
    return replace(row, error=f"rejected: {_HIDDEN}")


def condition_without_text(name: AsideCondition) -> AsideCondition:
    """Return the state of a durable name without its handler's last error."""
    return name._replace(summary=name.summary._replace(error=_HIDDEN))
