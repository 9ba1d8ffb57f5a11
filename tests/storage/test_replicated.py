"""A primary and its replica are killed, stopped and promoted under a store: nothing acknowledged is lost in silence."""

import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from bench.harness.replicated import ServerPair, query
from bench.harness.servers import NotInstalledError
from dep2p.errors import NotOwnerError, StoreBehindError, StoreError, StoreUnknownError
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.factory import open_shared, open_url
from dep2p.storage.postgres import primary
from dep2p.storage.queue_store import QueueStore
from dep2p.storage.redis import store as redis
from dep2p.storage.relational import store as relational
from tests.storage.servers import missing

pytestmark = [pytest.mark.real, pytest.mark.timeout(240)]
only_postgres = pytest.mark.parametrize("pair", ["postgres"], indirect=True)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.fixture(params=["postgres", "redis"])
def pair(request: pytest.FixtureRequest, stack: ExitStack) -> Iterator[ServerPair]:
    try:
        made = ServerPair(request.param)
    except NotInstalledError as error:
        missing(str(error))
    yield made
    made.remove()


def _open(pair: ServerPair, stack: ExitStack, replicas: int = 1) -> QueueStore:
    store = open_url(pair.url, "always", replicas)
    stack.callback(store.close)
    store.open()
    return store


def _batch(seq: int) -> StoreBatch:
    return StoreBatch(appends=[MessageRow(1, seq, b"m", b"%d" % seq)], groups=[1])


def _seqs(store: QueueStore) -> list[int]:
    return [row.seq for row in store.scan(1, 1, items_max=99, bytes_max=1 << 20)]


def _be_impatient(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(relational, "RECONNECT_S", 0.2)
    patch.setattr(redis, "RECONNECT_S", 0.2)
    patch.setattr(primary, "STALLED_S", 0.2)


@pytest.mark.long_except("redis-stopped")
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP, None], ids=["killed", "stopped", "goes on"])
def test_the_store_follows_a_promotion_whatever_became_of_the_primary(
    pair: ServerPair, stack: ExitStack, fault: signal.Signals | None
) -> None:
    store = _open(pair, stack)
    store.commit(_batch(1))
    if fault is not None:
        pair.primary.signal_all(fault)
    pair.promote()
    stack.callback(pair.add_replica().remove)
    store.commit(_batch(2))
    store.close()
    assert _seqs(_open(pair, stack)) == [1, 2]  # the address names the old primary first


@pytest.mark.long_except("postgres")
def test_a_commit_that_only_the_primary_has_is_not_acknowledged(pair: ServerPair, stack: ExitStack) -> None:
    """The primary shows the batch's number to the next connection, although no replica has it."""
    store = _open(pair, stack)
    store.commit(_batch(1))
    pair.replica.signal_all(signal.SIGKILL)
    doubtful = _batch(2)
    with pytest.MonkeyPatch.context() as patch:
        _be_impatient(patch)
        for _ in range(2):
            with pytest.raises(StoreUnknownError):
                store.commit(doubtful)
    pair.rejoin()
    store.commit(doubtful)
    assert _seqs(store) == [1, 2]


@only_postgres
def test_a_cancelled_wait_for_the_standby_and_a_primary_that_waits_for_none_acknowledge_nothing(
    pair: ServerPair, stack: ExitStack
) -> None:
    """PostgreSQL answers both with success."""
    store = _open(pair, stack)
    pair.replica.signal_all(signal.SIGKILL)
    cancel = "select backend_xid::text, pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'"
    with ThreadPoolExecutor() as threads:
        commit = threads.submit(store.commit, _batch(1))
        cancelled: set[object] = set()
        while len(cancelled - {None}) < 2:
            assert not commit.done()
            cancelled.add(query(pair.primary, cancel))
            time.sleep(0.02)
        pair.rejoin()
    commit.result()
    pair.wait_for_standbys("")
    with pytest.raises(StoreError, match=r"waits for 0 standbys, and \[queues\] replicas is 1"):
        store.commit(_batch(2))
    assert _seqs(store) == [1]


def _promote_a_replica_that_lags(pair: ServerPair, store: QueueStore) -> None:
    store.commit(_batch(1))
    pair.rejoin()
    pair.wait_for_standbys("")
    pair.replica.stop()
    store.commit(_batch(2))
    pair.primary.signal_all(signal.SIGKILL)
    pair.replica.start()
    pair.promote()
    pair.wait_for_standbys("")


@pytest.mark.long_except("redis")
def test_a_promoted_replica_that_lagged_is_refused_until_a_restart(pair: ServerPair, stack: ExitStack) -> None:
    store = _open(pair, stack, replicas=0)
    _promote_a_replica_that_lags(pair, store)
    for _ in range(2):
        with pytest.raises(StoreBehindError, match="lacks commits that this node has acknowledged"):
            store.commit(_batch(3))
    store.close()
    assert _seqs(_open(pair, stack, replicas=0)) == [1]


@only_postgres
def test_in_a_failover_group_lost_commits_end_the_term(pair: ServerPair, stack: ExitStack) -> None:
    stores = open_shared(pair.url, "always", "a", lease_s=600.0)
    stack.callback(stores.close)
    store = stores.store(stores.look())
    stack.callback(store.close)
    store.open()
    _promote_a_replica_that_lags(pair, store)
    with pytest.raises(NotOwnerError, match="lacks commits"):
        store.commit(_batch(3))
    assert not store.is_held()
    query(pair.primary, "update dep2p.owner set renewed_at = renewed_at - interval '1 day'")
    stores.close()
    assert not stores.look().is_free  # the clock of the new primary is a day ahead
