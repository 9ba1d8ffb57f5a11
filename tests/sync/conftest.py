"""One daemon for all tests of the blocking client. It is its own peer."""

import tempfile
from pathlib import Path

import pytest

from dep2p.sync import Client
from tests.docs.programs import daemon_in_a_realm


@pytest.fixture(scope="package")
def data_dir():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, daemon_in_a_realm(Path(folder) / "d") as found:
        yield found


@pytest.fixture
def client(data_dir):
    with Client(data_dir=data_dir) as opened:
        yield opened


@pytest.fixture(scope="package")
def me(data_dir):
    with Client(data_dir=data_dir) as opened:
        return opened.peer_id()
