"""The control address of Windows, which works on every system."""

import pytest
import trio

from dep2p.base.files.port_file import PortFile, connect_by_file
from dep2p.daemon.http import port_guard
from dep2p.daemon.http.listeners import open_port_file
from dep2p.daemon.problems import Problem

pytestmark = pytest.mark.real


def greeting(path):
    with connect_by_file(path, 60) as connection:
        return connection.recv(100)


async def test_only_a_reader_of_the_file_is_served_and_silent_connections_make_room(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(port_guard, "_WAITING_MAX", 1)
    monkeypatch.setattr(port_guard, "_TIMEOUT_S", float("inf"))
    listener, file = open_port_file(tmp_path / "sock")
    await nursery.start(trio.serve_listeners, port_guard.PortGuard(file, lambda s: s.send_all(b"hi")), [listener])
    async with await trio.open_tcp_stream("127.0.0.1", file.port) as silent:
        assert await trio.to_thread.run_sync(greeting, tmp_path / "sock") == b"hi"
        assert await silent.receive_some() == b""
    async with await trio.open_tcp_stream("127.0.0.1", file.port) as guessing:
        await guessing.send_all(bytes(32))
        assert await guessing.receive_some() == b""


async def test_a_client_refuses_a_program_that_took_the_port_of_a_dead_daemon(tmp_path, nursery):
    async def echo(stream):
        await stream.send_all(await stream.receive_some())

    listener, old = open_port_file(tmp_path / "sock")
    await nursery.start(trio.serve_listeners, echo, [listener])
    with pytest.raises(ConnectionRefusedError, match="another program"):
        await trio.to_thread.run_sync(greeting, tmp_path / "sock")
    listener, new = await trio.to_thread.run_sync(open_port_file, tmp_path / "sock")
    await listener.aclose()
    assert PortFile.read(tmp_path / "sock") == new and new.of_client != old.of_client


async def test_another_file_is_not_replaced(tmp_path):
    (tmp_path / "sock").write_text("a letter")
    with pytest.raises(Problem, match="not a socket"):
        open_port_file(tmp_path / "sock")
