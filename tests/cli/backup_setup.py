"""What `test_backup.py` shares with other tests."""

from pathlib import Path

import pytest
import trio

from dep2p.calls.credentials import Realm
from dep2p.daemon.tokens import TokenTable
from dep2p.host.connections.peers_file import write_addresses
from dep2p.identity import Identity
from dep2p.node.realm.book_file import write_book
from dep2p.node.realm.ledger.file import StoredLedger, save_ledger
from dep2p.node.realm.records_file import save_records
from dep2p.node.realm.rights.block_list import BlockList
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.mqtt.journal import encode_record
from dep2p.protocols.mqtt.session import SessionRecord
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.protocols.realm.address_book import BookContents, BookEntry
from dep2p.protocols.realm.record_store import StoredRecord
from dep2p.protocols.rights.right_set import RightSet
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.testing import MemoryNetwork
from tests.storage.losses_setup import Outbox, Queues, killed

PEER = Identity(bytes(32)).peer_id


def write_small_files(data: Path) -> None:
    key = Identity.load_or_create(data / "node.key")
    realm = Realm.governed("team", admin=key.peer_id, authority=Identity.generate())
    realm.save(data / "realms/team.realm")
    save_ledger(data / "members/a.ledger", StoredLedger(realm.founding))
    save_records(data / "members/a.cbor", [StoredRecord(b"a record", True, AddressScope.LOOPBACK)])
    write_book(data / "members/a.book", BookContents(entries=(BookEntry(PEER, addrs=("/ip4/192.0.2.1/tcp/1",)),)))
    write_addresses(data / "peers.sqlite", [(PEER, "/ip4/192.0.2.1/tcp/1", 9e9)])
    trio.run(TokenTable(data / "tokens.json").create, "app", RightSet.parse("publish:orders"))
    trio.run(BlockList(MemoryNetwork().host(), data).add, PEER)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """The directory of a daemon that was killed."""
    data = tmp_path / "data"
    write_small_files(data)
    (data / "config.toml").write_text("[node]\nmdns = false\n")
    for kind, name in ((Queues, "queues.sqlite"), (Outbox, "delivery.sqlite")):
        (tmp_path / name).mkdir()
        for each in killed(kind, tmp_path / name).parent.glob("store*"):
            each.rename(data / each.name.replace("store", name))
    return data


def contents(folder: Path) -> dict[str, bytes]:
    files = [each for each in folder.rglob("*") if each.is_file() and each.name != "daemon.lock"]
    return {str(each.relative_to(folder)): each.read_bytes() for each in files}


def blocks_of(path: Path):
    blocks = BlockList(MemoryNetwork().host(), path.parent)
    blocks.load()
    return blocks.listing()


@pytest.fixture
def archive(cli, data: Path, tmp_path: Path) -> Path:
    done = cli("backup", str(tmp_path / "backup.tar"), "--data-dir", str(data))
    assert done.code == 0, done.err
    return tmp_path / "backup.tar"


def write_sessions(data: Path) -> Path:
    store = SqliteStore(data / "mqtt/team.sqlite")
    store.open()
    definitions = {"session:door": encode_record(SessionRecord("", partition=1))}
    store.commit(StoreBatch(definitions=definitions, appends=[MessageRow(1, 1, b"\1", b"a waiting message")]))
    store.close()
    return store.path
