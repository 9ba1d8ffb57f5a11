from pathlib import Path

import pytest

from bench.harness.processes import WorkerError
from bench.upgrade.releases import PREVIOUS_RELEASE, export_commit


@pytest.fixture(scope="session")
def previous_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tree of the previous release. Without the git history, as in a source archive, the test is skipped."""
    try:
        return export_commit(PREVIOUS_RELEASE, tmp_path_factory.mktemp("release"))
    except WorkerError as error:
        pytest.skip(str(error))
