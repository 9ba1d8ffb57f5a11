"""Opens a stream to a member, also at the moment in which its connection is replaced."""

from contextlib import suppress
from typing import Final

import trio

from dep2p.base.limits import Limits
from dep2p.errors import StreamClosedError
from dep2p.host.interface import ByteStream, Connection
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.loss import explained_loss
from dep2p.types import PeerId

_ENDING_S: Final = 0.1
"""The streams of a connection are lost a moment before it counts as closed."""


async def open_member_stream(gate: RealmGate, peer: PeerId, protocol: str, limits: Limits) -> ByteStream:
    """Connect, and open a stream; once more when that stream is lost before anything was sent on it.

    Two members that dial each other end one of their connections, and a direct connection ends a relayed one. Raises
    what `RealmGate.connect` and `Connection.open_stream` raise.
    """
    connection = await gate.connect(peer, timeout_s=gate.dial_timeout_s)
    with suppress(StreamClosedError):
        stream = await connection.open_stream(protocol, timeout_s=limits.stream_open_timeout_s)
        if not connection.is_closed:
            return stream
        stream.reset()  # the peer's answer has crossed this side's goodbye
    await _until_replaced(gate, connection, limits)
    connection = await gate.connect(peer, timeout_s=gate.dial_timeout_s)
    try:
        return await connection.open_stream(protocol, timeout_s=limits.stream_open_timeout_s)
    except StreamClosedError as error:
        raise explained_loss(error, connection) from None


async def _until_replaced(gate: RealmGate, connection: Connection, limits: Limits) -> None:
    """A relayed connection outlasts its goodbye, and stays in use until the peer is verified on the direct one."""
    with trio.move_on_after(limits.stream_open_timeout_s):
        while True:
            await trio.sleep(_ENDING_S)
            if not connection.is_superseded or gate.verified_connection(connection.peer) is not connection:
                return
