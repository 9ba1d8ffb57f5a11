"""The call without an event loop takes a whole, good answer, and leaves all others to the client."""

import socket
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dep2p.cli.framework import blocking_call
from dep2p.control_api.replies import ShutdownState

GOOD = b'HTTP/1.1 200 OK\r\ncontent-length: 20\r\n\r\n{"state":"stopping"}'


@pytest.mark.real
@pytest.mark.parametrize(
    "answer", [GOOD, GOOD[:-1], GOOD.replace(b"200", b"503"), GOOD.replace(b"{", b"["), b"", b"SSH\r\n\r\n"]
)
def test_only_a_good_answer_is_returned(answer: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_call, "_TIMEOUT_S", 60.0)
    with (
        tempfile.TemporaryDirectory() as folder,
        socket.socket(socket.AF_UNIX) as listener,
        ThreadPoolExecutor() as pool,
    ):
        listener.bind(f"{folder}/s")
        listener.listen()
        found = pool.submit(blocking_call.try_get, Path(folder, "s"), "/", ShutdownState)
        with listener.accept()[0] as connection:
            connection.recv(4_096)
            connection.sendall(answer)
        assert found.result() == (ShutdownState(state="stopping") if answer == GOOD else None)
