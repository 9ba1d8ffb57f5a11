"""What `test_vectors.py` shares with other tests."""

import re
from pathlib import Path

from dep2p.calls.credentials import Realm
from dep2p.identity import Identity
from dep2p.protocols.realm.ledger import entries
from dep2p.protocols.realm.ledger.entries import sign_entry
from dep2p.protocols.realm.ledger.epoch_keys import EpochKey
from dep2p.types import RealmId

SPEC = Path(__file__).resolve().parents[4] / "docs/spec/realm.md"
A, B, C, AUTHORITY, INVITE, NEXT = (Identity(bytes([byte]) * 32) for byte in range(1, 7))
T, DAY_MS = 1_700_000_000_000, 86_400_000
KEY = EpochKey(3, b"\x44" * 32)
CHARTER = sign_entry(entries.Charter(0, (AUTHORITY.peer_id,), 1, 14 * DAY_MS), 0, RealmId(""), [])
REALM = Realm("team", bytes(range(32)), charter_id=CHARTER.id)


def in_spec() -> dict[str, bytes]:
    section = SPEC.read_text("utf-8").partition("\n## 13.")[2]
    found = re.findall(r"^(\w+) +([0-9a-f]+(?:\n +[0-9a-f]+)*)$", section, re.MULTILINE)
    return {name: bytes.fromhex(digits) for name, digits in found}
