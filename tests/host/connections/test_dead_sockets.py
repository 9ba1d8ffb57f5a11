"""A connection that is given up frees its ports at once, and one that is closed delivers its last bytes."""

import socket
import struct
import sys

import pytest

pytestmark = [pytest.mark.real, pytest.mark.skipif(sys.platform != "linux", reason="reads the kernel's send queue")]


@pytest.mark.parametrize(
    ("ending", "has_unsent", "is_reset"), [("abort", True, True), ("abort", False, False), ("close", True, False)]
)
async def test_only_a_failed_connection_with_undelivered_bytes_is_reset(
    two_hosts, eventually, monkeypatch, ending, has_unsent, is_reset
):
    async with two_hosts() as (one, other):
        connection = await one.dial(other.peer_id, other.listen_addrs())
        session = connection._muxer._yamux._pipe
        monkeypatch.setattr(session, "arrived_bytes", lambda: session.offered_bytes - has_unsent)
        with socket.fromfd(session._fd(), socket.AF_INET, socket.SOCK_STREAM) as copy:
            if ending == "abort":
                connection.abort("it is silent")
            else:
                await connection.close()
            await eventually(lambda: session.is_closed)
            assert struct.unpack("ii", copy.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8)) == (is_reset, 0)
