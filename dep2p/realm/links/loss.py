"""Tells the end of a connection from the end of a membership."""

from dep2p.errors import Dep2pError, NotMemberError
from dep2p.errors.closed_connection import connection_lost
from dep2p.host.interface import Connection
from dep2p.realm.interface import RealmGate


def named_loss(error: Dep2pError, connection: Connection, gate: RealmGate) -> Dep2pError:
    """Return the error with which work on a connection ends.

    A proof of membership holds for one connection, so each end takes the other for a stranger while it closes.
    """
    if not isinstance(error, NotMemberError) or not connection.is_closing or gate.rights.removal(connection.peer):
        return error
    return connection_lost(f"the connection to {connection.peer} was closed")
