"""The node's memory of the tokens that it has ended, which keeps a restore from reviving them. Every function blocks.

The memory is the field ``revoked_tokens`` of the node's record.
"""

import contextlib
import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from dep2p.base.files.bounded_files import read_text
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.seams import entropy
from dep2p.base.system.permissions import give_to_owner
from dep2p.config.node_record import RECORD, record_if_readable, update_record

REMEMBERED_MAX: Final = 16_384
_MARK_DIGITS: Final = 16


def mark_of(sha256: str) -> str:
    """Return what the record holds of a token with this hash."""
    return sha256[:_MARK_DIGITS]


def mark_of_owner_token(path: Path) -> str | None:
    """Return the mark of the token in a file; None if the file is missing, unreadable or empty."""
    with contextlib.suppress(OSError, ValueError):
        if secret := read_text(path).strip():
            return mark_of(hashlib.sha256(secret.encode()).hexdigest())
    return None


def remember_revoked(data_dir: Path, marks: Iterable[str]) -> None:
    """Add marks to the record of a node that has one. Raises StoreError, ``OSError``."""
    record = record_if_readable(data_dir)
    if record.peer_id:
        known = tuple(dict.fromkeys((*record.revoked_tokens, *marks)))
        update_record(data_dir, revoked_tokens=known[-REMEMBERED_MAX:])
        give_to_owner(data_dir / RECORD, data_dir)


def count_issued(data_dir: Path) -> None:
    """Count a new token in the record of a node that has one. Raises StoreError, ``OSError``."""
    record = record_if_readable(data_dir)
    if record.peer_id:
        update_record(data_dir, tokens_issued=record.tokens_issued + 1)
        give_to_owner(data_dir / RECORD, data_dir)


def replace_owner_token(path: Path, data_dir: Path) -> None:
    """Write a new owner's token, and remember the old one as revoked. Raises StoreError, ``OSError``."""
    if old := mark_of_owner_token(path):
        remember_revoked(data_dir, [old])
    count_issued(data_dir)
    replace_private_file(path, entropy.token_urlsafe(32).encode() + b"\n")
