"""The client's loop in a greenlet needs private functions of asyncio, and still runs without them."""

import asyncio
import selectors
from contextlib import closing

import greenlet  # noqa: F401  (the code finds it in sys.modules)
import pytest

from dep2p.base.integrations.gevent_loop import loop_in_greenlet
from dep2p.base.mistake_warnings import warn_once


@pytest.mark.parametrize("missing", [None, "_get_running_loop", "_set_running_loop", "_enter_task", "_leave_task"])
def test_the_loop_runs_and_warns_only_if_asyncio_lacks_a_function(missing, monkeypatch, caplog):
    warn_once.cache_clear()
    if missing:
        monkeypatch.delattr(asyncio, missing)
    selector = selectors.DefaultSelector()
    with closing(asyncio.SelectorEventLoop(selector)) as loop, loop_in_greenlet(selector):
        assert loop.run_until_complete(asyncio.sleep(0.001, "woken")) == "woken"
    assert ("hide its event loop" in caplog.text) == bool(missing)
