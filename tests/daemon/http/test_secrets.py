"""The comparisons that guard the control API, without sockets."""

import hashlib
import ssl
from collections import Counter
from unittest.mock import AsyncMock, MagicMock

import pytest
from trio.testing import memory_stream_pair

from dep2p.base.files.port_file import SECRET_BYTES, PortFile, connect_by_file
from dep2p.client.tls import TlsTrust
from dep2p.daemon.http.port_guard import PortGuard
from dep2p.daemon.http.remote import ControlBounds, RemoteControl
from dep2p.daemon.owner_token import OwnerToken
from dep2p.daemon.problems import Problem
from dep2p.errors import Dep2pError

SECRET = b"s" * SECRET_BYTES


@pytest.mark.parametrize("given", [SECRET, b"", SECRET[:-1], SECRET[:-1] + b"x"])
async def test_a_loopback_port_serves_only_the_whole_secret_of_its_file(given):
    handle, (client, server) = AsyncMock(), memory_stream_pair()
    await client.send_all(given)
    await client.send_eof()
    await PortGuard(PortFile(1, SECRET, b"answer"), handle)(server)
    await server.send_eof()
    assert (handle.called, await client.receive_some()) == ((True, b"answer") if given == SECRET else (False, b""))


def test_a_client_leaves_a_port_that_only_echoes_its_secret(tmp_path, monkeypatch):
    file, connection = PortFile.create(tmp_path / "port", 1), MagicMock()
    connection.__enter__.return_value.recv.side_effect = [file.of_daemon, file.of_client]
    monkeypatch.setattr("socket.create_connection", lambda *_: connection)
    connect_by_file(tmp_path / "port", 1)
    with pytest.raises(ConnectionRefusedError):
        connect_by_file(tmp_path / "port", 1)


@pytest.mark.parametrize("other", [b"other", None])
def test_a_client_accepts_only_the_certificate_with_its_fingerprint(other):
    trust = TlsTrust(hashlib.sha256(b"certificate").hexdigest())
    trust.check_fingerprint(b"certificate", "host")
    with pytest.raises(Dep2pError, match="fingerprint"):
        trust.check_fingerprint(other, "host")


def test_a_client_insists_on_tls_1_3():
    assert TlsTrust("0" * 64).context().minimum_version is ssl.TLSVersion.TLSv1_3


@pytest.mark.parametrize("given", [[], [b""], [b"Bearer "], [b"Bearer secre"], [b"Bearer secret", b"Bearer other"]])
async def test_the_tls_listener_lets_only_the_whole_token_through(autojump_clock, given):
    listener = RemoteControl(None, None, OwnerToken("secret"), ControlBounds(), Counter())
    await listener.check({"headers": [(b"authorization", b"Bearer secret")]}, MagicMock())
    with pytest.raises(Problem, match="missing or wrong"):
        await listener.check({"headers": [(b"authorization", each) for each in given]}, MagicMock(block="here"))
