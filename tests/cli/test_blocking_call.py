"""A call without an event loop has the answers and the errors of one with it."""

import socket
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anyio
import pytest

from dep2p.cli.framework.blocking_call import BlockingPool, run_blocking
from dep2p.client.http import HttpPool
from dep2p.client.transport import Transport
from dep2p.control_api.replies import ShutdownState
from dep2p.errors import Dep2pError

pytestmark = pytest.mark.real

GOOD = b'HTTP/1.1 200 OK\r\ncontent-length: 20\r\n\r\n{"state":"stopping"}'


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as bound:
        bound.bind(f"{folder}/s")
        bound.settimeout(60)
        yield bound


def both_outcomes(listener: socket.socket, timeout_s: float = 60.0) -> list[str]:
    async def ask(pool: type[HttpPool]) -> str:
        transport = Transport(Path(listener.getsockname()), None, None, pool=pool)
        try:
            return (await transport.ask("GET", "/", ShutdownState, timeout_s=timeout_s)).state
        except Dep2pError as error:
            return f"{type(error).__name__}: {error}"
        finally:
            if pool is HttpPool:
                await transport.aclose()

    return [run_blocking(ask(BlockingPool)), anyio.run(ask, HttpPool)]


@pytest.mark.parametrize(
    "answer", [GOOD, GOOD[:-1], GOOD.replace(b"200", b"503"), GOOD.replace(b"{", b"["), b"", b"SSH\r\n\r\n"]
)
def test_answers_are_read_alike(answer: bytes, listener: socket.socket) -> None:
    listener.listen()
    with ThreadPoolExecutor() as threads:
        outcomes = threads.submit(both_outcomes, listener)
        for _ in range(2):
            with listener.accept()[0] as connection:
                connection.recv(4_096)
                connection.sendall(answer)
        blocking, usual = outcomes.result()
    assert blocking == usual and (usual == "stopping") == (answer == GOOD)


def test_a_dead_and_a_silent_daemon_are_explained_alike(listener: socket.socket) -> None:
    blocking, usual = both_outcomes(listener)
    assert blocking == usual and "nothing listens" in usual
    listener.listen()
    blocking, usual = both_outcomes(listener, 0.05)
    assert blocking == usual and "does not answer" in usual
