"""A daemon for the old methods of the client."""

import tempfile
from pathlib import Path

import pytest

from tests.docs.programs import daemon_in_a_realm


@pytest.fixture(scope="module")
def data_dir():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, daemon_in_a_realm(Path(folder)) as made:
        yield made
