"""What `test_member_table.py` shares with other tests."""

from random import Random

from dep2p.identity import Identity
from dep2p.protocols.realm.anti_entropy import (
    SendFrames,
)
from dep2p.protocols.realm.hub_messages import HubMessage
from dep2p.protocols.realm.keys import derive_keys
from dep2p.protocols.realm.member_record import LIFE_MS, MemberRecord, State, seal_record
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.protocols.realm.messages import Records, decode_members
from dep2p.protocols.realm.own_record import OwnRecord
from dep2p.protocols.realm.record_store import (
    UNPROVED_PER_INTRODUCER_MAX,
    RecordStore,
)
from dep2p.protocols.realm.table_events import (
    AddrsChanged,
    ClockObserved,
    MemberChanged,
    MessageReceived,
    TableEffect,
)
from dep2p.protocols.wire.frame import FrameDecoder
from dep2p.types import PeerId

KEYS = derive_keys(bytes(range(32)))
WALL_S = 1_700_000_000.0
NOW_MS = int(WALL_S * 1000)
IDENTITIES = [Identity(bytes([n + 1]) * 32) for n in range(12)]
OWN, A, B, C = IDENTITIES[:4]
ADDR = "/ip4/192.0.2.1/tcp/4001"
OWN_ADDR = "/ip4/192.0.2.200/tcp/4001"


def envelope(
    owner: Identity, seq: int, *, state: State = "active", issued_ms: int = NOW_MS, addrs: tuple[str, ...] = (ADDR,)
) -> bytes:
    record = MemberRecord(owner.peer_id, addrs, seq, issued_ms, issued_ms + LIFE_MS, state)
    return seal_record(record, KEYS, owner.sign).envelope


def table(
    own: Identity = OWN,
    *,
    members_max: int = 100,
    kept_max: int = 64,
    burst: float = 1e9,
    unproved_max: int = UNPROVED_PER_INTRODUCER_MAX,
) -> MemberTable:
    store = RecordStore(
        own.peer_id, KEYS, records_max=members_max, owner_burst=burst, unproved_per_introducer_max=unproved_max
    )
    made = MemberTable(
        OwnRecord(own.peer_id, KEYS, own.sign),
        store,
        members_max=members_max,
        rng=Random(own.private_seed[0]),
        kept_max=kept_max,
    )
    made.handle(ClockObserved(WALL_S), 0.0)
    made.handle(AddrsChanged((OWN_ADDR,)), 0.0)
    return made


def changes(effects: list[TableEffect]) -> list[tuple[str, PeerId]]:
    return [(effect.kind, effect.peer) for effect in effects if isinstance(effect, MemberChanged)]


def all_messages(effects: list[TableEffect]) -> list[tuple[int, object]]:
    return [
        (effect.link, decode_members(frame))
        for effect in effects
        if isinstance(effect, SendFrames)
        for encoded in effect.frames
        for frame in FrameDecoder(300_000).feed(encoded)
    ]


def messages(effects: list[TableEffect]) -> list[tuple[int, object]]:
    """The messages about records. Those about hubs have their own tests."""
    return [(link, message) for link, message in all_messages(effects) if not isinstance(message, HubMessage)]


def give(target: MemberTable, *envelopes: bytes, link: int = 1, now: float = 0.0) -> list[TableEffect]:
    return target.handle(MessageReceived(link, Records(envelopes)), now)


def invented(count: int, start: int = 1_000) -> list[Identity]:
    return [Identity((start + n).to_bytes(32, "big")) for n in range(count)]
