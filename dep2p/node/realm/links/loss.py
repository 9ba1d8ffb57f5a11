"""Tells the end of a connection from the end of a membership."""

from typing import Final, Protocol, cast

from dep2p.errors import Dep2pError, NotMemberError, StreamClosedError
from dep2p.errors.closed_connection import connection_lost
from dep2p.errors.own_removal import not_member
from dep2p.host.interface import Connection
from dep2p.node.realm.interface import RealmGate

_SHORT_REASON: Final = "_short_reason"


class _KnowsLoss(Protocol):
    """A connection of the real host."""

    def loss_cause(self, reason: str) -> str | None: ...


def explained_loss(error: Dep2pError, connection: Connection) -> Dep2pError:
    """Return an error that says what has happened, if ``error`` comes from the loss of the connection."""
    if type(error) is not StreamClosedError or hasattr(error, _SHORT_REASON) or not hasattr(connection, "loss_cause"):
        return error
    cause = cast(_KnowsLoss, connection).loss_cause(str(error))
    if cause is None:
        return error
    explained = StreamClosedError(f"the connection to {connection.peer} was lost: {cause}")
    setattr(explained, _SHORT_REASON, str(error))
    return explained


def short_reason(error: Exception) -> str:
    """Return the ``reason`` of an error for events and traces, which programs compare."""
    return getattr(error, _SHORT_REASON, None) or str(error)


def named_loss(error: Dep2pError, connection: Connection, gate: RealmGate) -> Dep2pError:
    """Return the error with which work on a connection ends.

    A proof of membership holds for one connection, so each end takes the other for a stranger while it closes.
    """
    if not isinstance(error, NotMemberError):
        return explained_loss(error, connection)
    if gate.rights.removal(connection.peer):
        return not_member(str(error), is_removal=True)
    if not connection.is_closing:
        return error
    return connection_lost(f"the connection to {connection.peer} was closed")
