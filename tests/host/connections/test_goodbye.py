"""A host that closes a connection first sends what it has queued, whoever the peer is."""

from typing import Any

import pytest

from dep2p.host.interface import ByteStream

pytestmark = pytest.mark.real


@pytest.mark.parametrize("trusts", [True, False], ids=["member", "stranger"])
async def test_the_last_bytes_arrive(two_hosts: Any, trusts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dep2p.host.yamux.connection.GO_AWAY_TIMEOUT_S", 30.0)

    async def refuse(stream: ByteStream) -> None:
        await stream.read()
        stream.write_nowait(b"no, because")
        await stream.connection.close()

    async with two_hosts(trusts=trusts) as (one, other):
        other.set_stream_handler("/refuse/1", refuse)
        connection = await one.dial(other.peer_id, other.listen_addrs())
        stream = await connection.open_stream("/refuse/1")
        await stream.write(b"may I?")
        assert await stream.read() == b"no, because"
