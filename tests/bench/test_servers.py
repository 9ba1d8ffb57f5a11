"""The database servers that tests and benchmarks start."""

import os

import pytest

from bench.harness.servers import _initial_data
from tests.storage import servers

pytestmark = pytest.mark.real


def test_mariadb_leaves_the_temporary_tables_of_other_servers_alone(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    table = tmp_path / "#sql-temporary-1-1.MAD"
    table.touch()
    _initial_data.cache_clear()
    server = servers.mariadb()
    try:
        assert table.exists()
        server.start()
        assert table.exists()
    finally:
        server.remove()


def test_a_failed_set_up_says_what_the_program_printed():
    with pytest.raises(RuntimeError, match="no space"):
        _initial_data("sh", "-c", "echo NO SPACE | tr A-Z a-z >&2; exit 1", "--datadir=", owner=os.geteuid())
