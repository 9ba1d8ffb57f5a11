"""``dep2p verify --accept-damage``: writes the stores of a stopped node again, without their damaged pages."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from dep2p.base.files.presence import exists
from dep2p.base.system.permissions import give_to_owner
from dep2p.control.losses import DataLoss
from dep2p.daemon.backup.parts import NodeFiles, kind_of
from dep2p.errors import StoreError
from dep2p.storage.damage import QUEUED
from dep2p.storage.delivery_store import OUTBOX_REMEDY
from dep2p.storage.kinds import DELIVERY_STORE
from dep2p.storage.losses import LOSSES_FILE, LossRecord, log_loss
from dep2p.storage.sqlite.connection import connect
from dep2p.storage.sqlite.file import EMPTY_REMEDY
from dep2p.storage.sqlite.integrity import SQLITE_ERRORS, as_one_file, damage_of_pages, is_damage
from dep2p.storage.sqlite.salvage import FileSalvage


def accept_damage(files: NodeFiles) -> Iterator[str]:
    """Salvage the stores of queues and MQTT that have damaged pages, and say so. Raises StoreError, ``OSError``."""
    for name, path in files.stores().items():
        if not exists(path) or not _has_damaged_pages(path):
            continue
        if kind_of(name) is DELIVERY_STORE:
            yield f"the outbox {path} cannot be repaired: {OUTBOX_REMEDY}"
        else:
            yield _salvage(path, files.data_dir)


def _has_damaged_pages(path: Path) -> bool:
    try:
        with as_one_file(path, QUEUED, lambda _loss: None) as whole, closing(connect(whole, is_immutable=True)) as db:
            return damage_of_pages(db, is_thorough=True) is not None
    except (StoreError, *SQLITE_ERRORS) as error:
        return is_damage(error)


def _salvage(path: Path, data_dir: Path) -> str:
    salvage = FileSalvage(path.resolve(), log_loss, is_requested=True)
    try:
        if not salvage.copy_closed():
            return f"{path} cannot be repaired ({salvage.failure}): restore a backup. {EMPTY_REMEDY}"
        count = salvage.lost_messages
        lost = ["1 message" if count == 1 else f"{count:,} messages"] if count else []
        lost += [f"an unknown number of {what}" for what in salvage.lost_records]
        given_up = " and ".join(lost)
        if given_up:
            _record_loss(path, data_dir, given_up)
        aside = salvage.keep_original()
        salvage.replace()
    finally:
        salvage.remove_leftover()
    give_to_owner(path.resolve(), data_dir)
    return f"repaired {path}, and gave up {given_up or 'nothing'}. The original is {aside}"


def _record_loss(path: Path, data_dir: Path, given_up: str) -> None:
    """The node counts a lost message only when a reader reaches it, which may be never."""
    cause = f"they were damaged, and `dep2p verify --accept-damage` gave up {given_up}"
    if not LossRecord(data_dir).add(DataLoss(place=str(path), what="pages", cause=cause)):
        raise StoreError(f"cannot write {data_dir / LOSSES_FILE}, so {path} was not changed. Check the disk")
    give_to_owner(data_dir / LOSSES_FILE, data_dir)
