"""A seeded run needs private names of trio, and still runs without them."""

from types import SimpleNamespace

import pytest
import trio

from dep2p.base.mistake_warnings import warn_once
from dep2p.testing import run_seeded


async def sleep_for_an_hour():
    await trio.sleep(3_600)
    return "woken"


@pytest.mark.parametrize("has_names", [True, False])
def test_a_run_warns_only_if_trio_lacks_the_private_names(has_names, monkeypatch, caplog):
    warn_once.cache_clear()
    if not has_names:
        monkeypatch.setattr("dep2p.testing.task_order.import_module", lambda _name: SimpleNamespace())
    assert run_seeded(sleep_for_an_hour) == "woken"
    assert ("cannot seed the order of tasks" in caplog.text) != has_names
