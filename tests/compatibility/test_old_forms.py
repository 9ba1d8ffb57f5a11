"""What only earlier releases took is refused, with the name of its successor."""

from contextlib import closing

import pytest

from dep2p.testing import MemoryRealm
from tests.cli.conftest import cli, home

__all__ = ["cli", "home"]


@pytest.mark.parametrize(
    ("words", "successor"),
    [
        ("queue pause jobs", "--all-channels"),
        ("daemon --set limits.handshake_failures_per_address_per_min=3", "handshake_failures_per_peer_per_min"),
    ],
)
def test_an_old_flag_is_refused(cli, words, successor):
    done = cli(*words.split())
    assert done.code and successor in done.err


def test_calls_that_an_alias_has_completed_are_refused():
    with closing(MemoryRealm()) as realm:
        ann, bob = realm.sync_client(), realm.sync_client()
        jobs = ann.queues.create("jobs")
        jobs.publish(b"kept")
        with pytest.raises(TypeError, match="reliable"):
            ann.send(bob.peer_id(), "order", b"")
        with pytest.raises(TypeError, match="timeout_s"):
            ann.request_any("resize", b"", timeout=1)
        with pytest.raises(TypeError, match="channel"):
            ann.queues.empty("jobs", None)
        assert (ann.queues.info("jobs")).messages == 1
