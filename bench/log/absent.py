"""log/absent: what a small publish costs its node while some of its subscribers are off.

A hub publishes ten times a second to one subscriber that runs. Both are in this process, in virtual time, and the hub
has the records and tables of the others as if it had met them. Each figure is compared with that for no absent
subscriber. The bytes are those that the process writes, which only Linux counts.
"""

import gc
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import process_time
from typing import Final

import trio

from bench.harness.compare import TINY, Run
from bench.harness.report import Result, Sample
from bench.harness.virtual_time import run_in_folder
from dep2p import Identity, Node, Realm
from dep2p.base.seams import time
from dep2p.node.delivery.topic_service import DeliveryTopics
from dep2p.node.realm.handshake_responder import FEATURES
from dep2p.node.realm.records_file import save_records
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.delivery.readers.rows import ReaderRow, ReaderTable
from dep2p.protocols.delivery.readers.wire import TableNews
from dep2p.protocols.realm.member_record import LIFE_MS, MemberRecord, seal_record
from dep2p.protocols.realm.record_store import StoredRecord
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks
from dep2p.types import peer_id_bytes

_AWAY_S: Final = {"first-hour": 60, "later": 7_200}
_PUBLISHES: Final = 300
_TOPIC: Final = "prices"


async def absent_subscribers(run: Run) -> list[Result]:
    """Measure the bytes and the CPU time of a publish."""
    counts, publishes = ((20,), 20) if run.effort is TINY else ((20, 200, 2_000), _PUBLISHES)

    async def cost(count: int, away_s: int) -> Sample:
        main = partial(_cost, count, away_s, publishes)
        return await trio.to_thread.run_sync(run_in_folder, main, 1, VirtualClocks())

    await cost(0, 0)  # loads the code
    alone = await cost(0, 0)
    results: list[Result] = []
    for period, away_s in _AWAY_S.items():
        for count in counts:
            ours = [await cost(count, away_s)]
            results.append(Result(f"log/absent/{count}/{period}", "B", "none is off", ours, [alone]))
    return results


def _written_bytes() -> int:
    return next(int(line.split()[1]) for line in Path("/proc/self/io").read_text().splitlines() if "wchar" in line)


def _store_records(data_dir: Path, realm: Realm, members: list[Identity]) -> None:
    now_ms, features = int(time.time() * 1_000), tuple(sorted((*FEATURES, "leaf")))
    model = MemberRecord(Identity.generate().peer_id, (), now_ms, now_ms, now_ms + LIFE_MS, "active", features)
    sealed = (seal_record(replace(model, peer=each.peer_id), realm.keys, each.sign) for each in members)
    data_dir.mkdir(mode=0o700)
    (data_dir / "members").mkdir(mode=0o700)
    stored = [StoredRecord(each.envelope, True, AddressScope.LOOPBACK) for each in sealed]
    save_records(data_dir / "members" / f"{realm.realm_id}.cbor", stored)


def _declare(hub: Node, realm: Realm, members: list[Identity], away_s: int) -> None:
    topics, unsigned = hub.delivery().topics, ReaderTable(1, (ReaderRow(_TOPIC),))
    assert isinstance(topics, DeliveryTopics)
    for each in members:
        table = ReaderTable(1, unsigned.rows, each.sign(unsigned.signed_text(realm.realm_id)))
        topics.readers.known.take_table(each.peer_id, TableNews(peer_id_bytes(each.peer_id), table, away_s))
    assert len(topics.readers.known.members_of(_TOPIC)) == len(members) + 1


async def _ignore(_message: object) -> None:
    pass


async def _cost(count: int, away_s: int, publishes: int, folder: Path) -> Sample:
    network, realm, off = MemoryNetwork(), Realm.generate("bench"), [Identity.generate() for _ in range(count)]
    _store_records(folder / "hub", realm, off)
    first, second = network.host(), network.host()
    async with (
        Node.open(realm, host=first, identity=first.identity, data_dir=folder / "hub") as hub,
        Node.open(
            realm.with_bootstrap(hub.listen_addrs()),
            host=second,
            identity=second.identity,
            data_dir=folder / "running",
            leaf=True,
        ) as running,
    ):
        running.on_message(_TOPIC)(_ignore)
        await trio.sleep(40)
        _declare(hub, realm, off, away_s)
        await hub.publish_reliably(_TOPIC, b"the first after a departure notes each absence")
        await trio.sleep(40)
        gc.collect()
        before_bytes, before_s = _written_bytes(), process_time()
        for _ in range(publishes):
            await hub.publish_reliably(_TOPIC, b"x" * 100)
            await trio.sleep(0.1)
        cpu_us = (process_time() - before_s) / publishes * 1e6
        return Sample((_written_bytes() - before_bytes) / publishes, cpu_us=cpu_us)
