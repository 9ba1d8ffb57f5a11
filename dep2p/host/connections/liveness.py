"""Liveness probes for connections whose multiplexer makes none."""

import logging

import trio

from dep2p.errors import ProtocolNotSupportedError, RequestTimeoutError, StreamClosedError
from dep2p.host.connections.connection import PeerConnection
from dep2p.host.connections.loss_text import NO_PROBE_ANSWER
from dep2p.host.connections.ping import PingClient

logger: logging.Logger = logging.getLogger("dep2p.host")


async def watch(pings: PingClient, connection: PeerConnection) -> None:
    """Ping until the connection ends; end it when nothing at all arrives within the timeout of a ping."""
    limits = connection.limits
    with pings.keep_stream(connection):
        while not connection.is_closed:
            started_s, before = trio.current_time(), connection.received_bytes
            try:
                connection.set_rtt(await pings.ping(connection, limits.liveness_timeout_s))
            except ProtocolNotSupportedError:
                connection.count("liveness_not_supported")
                logger.debug("%r does not answer pings: only its own end will be noticed", connection)
                return
            except RequestTimeoutError:
                if connection.received_bytes == before:  # else the ping or its answer waits behind bulk data
                    _lost(connection, NO_PROBE_ANSWER)
            except StreamClosedError as error:
                if connection.is_closed or connection.received_bytes == before:
                    _lost(connection, f"the liveness probe failed: {error}")
                else:  # a peer resets a stream on which it has waited too long
                    await trio.sleep_until(started_s + limits.liveness_interval_s)
            else:
                await trio.sleep_until(started_s + limits.liveness_interval_s)


def _lost(connection: PeerConnection, reason: str) -> None:
    if not connection.is_closed:
        connection.count("liveness_lost")
        connection.abort(reason)
