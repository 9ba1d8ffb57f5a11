"""Queues start with their first use, by a program or a member, and at once when the store has some."""

from pathlib import Path

import pytest
import trio

from dep2p import Node, QueueNotFoundError, Realm, StoreError, StreamClosedError
from dep2p.node.wiring import queue_store
from dep2p.testing import open_nodes


async def test_the_very_first_call_finds_running_queues(autojump_clock: trio.abc.Clock) -> None:
    async with open_nodes(2) as (ann, bob):
        with pytest.raises(QueueNotFoundError):
            await ann.queues.publish("jobs", b"1")
        with pytest.raises(QueueNotFoundError):
            await bob.queues.at(ann.peer_id).publish("jobs", b"1")


async def test_a_member_starts_them_also_after_a_load_has_failed(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [OSError("too many open files")]

    async def load() -> None:
        if errors:
            raise errors.pop()

    monkeypatch.setattr(queue_store, "load_queue_modules", load)
    async with open_nodes(3) as (ann, bob, cat):
        with pytest.raises(QueueNotFoundError):
            await ann.queues.at(bob.peer_id).publish("jobs", b"1")
        assert bob.counters()["queues_links_refused_not_started"] == 1
        assert bob.queue_store.is_started and not cat.queue_store.is_started


async def test_a_first_use_after_the_end_is_refused(autojump_clock: trio.abc.Clock) -> None:
    async with open_nodes(1) as (node,):
        pass
    with pytest.raises(StreamClosedError):
        await node.queues.create("jobs")


@pytest.mark.real
async def test_only_a_store_with_queues_starts_them_and_damage_shows_at_the_start(tmp_path: Path) -> None:
    realm = Realm.generate("team")
    async with Node.open(realm, data_dir=tmp_path, listen=()) as node:
        before = node.queue_store.status()
        assert not await node.queues.listing()
        assert node.queue_store.status() == before
    async with Node.open(realm, data_dir=tmp_path, listen=()) as node:
        assert not node.queue_store.is_started
        await node.queues.create("jobs")
    async with Node.open(realm, data_dir=tmp_path, listen=()) as node:
        assert node.queue_store.is_started and node.services().queues.stats()
    (tmp_path / "queues.sqlite").write_bytes(b"damaged" * 1_000)
    with pytest.raises(StoreError):
        async with Node.open(realm, data_dir=tmp_path, listen=()):
            pass
