"""The laboratory for tests; skipped where none can be made."""

from collections.abc import Iterator
from functools import cache
from types import SimpleNamespace

import pytest

from bench.network.lab import Lab, why_not
from tests.forks.popen import ForkedPopen, run_forked
from tests.kinds.network.kernel_internet import KernelInternet

_reason = cache(why_not)


@pytest.fixture
def lab() -> Iterator[Lab]:
    """An empty laboratory."""
    reason = _reason()
    if reason is not None:
        pytest.skip(f"no network laboratory: {reason}")
    with Lab() as made:
        yield made


@pytest.fixture(autouse=True)
def forked_lab_daemons(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `LabDaemon` fork. In `long` tests, daemons and commands start at the pace that a user sees."""
    if request.node.get_closest_marker("long"):
        return

    def run(command, *, env, input, timeout, **_options):
        return run_forked(command, env=env, data=input, timeout_s=timeout)

    monkeypatch.setattr("bench.network.daemons.subprocess", SimpleNamespace(Popen=ForkedPopen, run=run))


@pytest.fixture
def internet(lab, tmp_path):
    with KernelInternet(lab, tmp_path) as made:
        yield made
