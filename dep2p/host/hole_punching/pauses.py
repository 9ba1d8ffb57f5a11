"""The pause between two rounds of a search for a direct path."""

from typing import Protocol

import trio

from dep2p.host.connections.connection import PeerConnection
from dep2p.host.interface import Connection
from dep2p.protocols.hole_punching.schedule import WORKING_BYTES, WORKING_WAIT_S


class CallWatcher(Protocol):
    """The host, as far as it knows of calls in progress."""

    def has_calls(self, connection: Connection) -> bool: ...


async def pause(host: CallWatcher, relayed: Connection, wait_s: float, connected: trio.Event) -> None:
    """Wait until the next try is due, or ``connected`` is set. A pair with work on the relay waits less."""
    with trio.move_on_after(wait_s):
        while not connected.is_set():
            before_bytes = _carried_bytes(relayed)
            with trio.move_on_after(WORKING_WAIT_S):
                await connected.wait()
            if _carried_bytes(relayed) - before_bytes > WORKING_BYTES or host.has_calls(relayed):
                return


def _carried_bytes(relayed: Connection) -> int:
    return relayed.carried_bytes if isinstance(relayed, PeerConnection) else 0
