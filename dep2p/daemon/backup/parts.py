"""Finds the key and the stores of a node for the commands that work on its files."""

import os
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

from dep2p.base.files.presence import exists
from dep2p.base.system.permissions import give_to_owner
from dep2p.base.text.secret_text import SecretText
from dep2p.config.loader import Config
from dep2p.config.node_record import KEY, OUTBOX, QUEUES, RECORD, has_had_key, record_if_readable, update_record
from dep2p.daemon.backup.directory import mqtt_stores, state_files
from dep2p.errors import StoreError
from dep2p.storage.kinds import MQTT_STORE, STORE_KINDS, StoreKind
from dep2p.storage.recorded_stores import MISSING_REMEDY, queues_file
from dep2p.storage.sqlite.integrity import files_of, restored_mark

STORES: Final = tuple(kind.file for kind in STORE_KINDS if "*" not in kind.file)
"""The stores that every node has."""
_KEY_REMEDY: Final = "Mount its volume, or restore a backup. To become a new peer, run `dep2p id --new`"


class NodeFiles(NamedTuple):
    """Where the files of a node are."""

    data_dir: Path
    places: dict[str, Path]
    """The key and the recorded stores, by their names in a backup. They need not exist."""
    missing: dict[str, str]
    """For each of these that the node had and has lost, the cause and the remedy."""
    server: str = ""
    """The database that holds the queues, without its password."""

    def stores(self) -> dict[str, Path]:
        """Return all stores, by their names in a backup. They need not exist."""
        return {name: path for name, path in self.places.items() if name != KEY} | mqtt_stores(self.data_dir)

    def small_files(self) -> dict[str, Path]:
        """Return all files but those of the stores, by their names in a backup. Raises ``OSError``."""
        folder = self.data_dir
        parts = [*self.places.values(), *(folder / name for name in self.places)]
        parts += [each for store in mqtt_stores(folder).values() for each in (store, restored_mark(store))]
        taken = {os.path.realpath(each) for part in parts for each in files_of(part)}
        files = {name: folder / name for name in state_files(folder) if os.path.realpath(folder / name) not in taken}
        return files | ({KEY: self.places[KEY]} if exists(self.places[KEY]) else {})


def kind_of(name: str) -> StoreKind:
    """Return the kind of the store that has this name in a backup."""
    return next(kind for kind in STORE_KINDS if fnmatchcase(name, kind.file))


def unpacked_files(folder: Path) -> NodeFiles:
    """Return the files of an unpacked backup, which has each part under its usual name."""
    return NodeFiles(folder, {name: folder / name for name in (KEY, *STORES)}, {})


def node_files(config: Config) -> NodeFiles:
    """Return the files that the node had at its last start. The settings count where the record has no such file."""
    data_dir, record, store = config.data_dir, record_if_readable(config.data_dir), config.queues.store
    is_recorded = bool(record.peer_id)
    places: dict[str, Path] = {}
    missing: dict[str, str] = {}
    for name, recorded, configured in (
        (KEY, record.key_file, config.key_file),
        (OUTBOX, record.outbox_file, data_dir / OUTBOX),
        (QUEUES, record.queues_file, queues_file(store, data_dir) or data_dir / QUEUES),
    ):
        # The user may have moved the part and changed its setting since the last start.
        is_moved = not exists(data_dir / recorded) and exists(configured)
        places[name] = path = data_dir / recorded if recorded and not is_moved else configured
        if not exists(path) and (recorded or (name == KEY and not is_recorded and _has_had_key(data_dir))):
            missing[name] = f"{path} is missing. {_KEY_REMEDY if name == KEY else MISSING_REMEDY}"
    if fnmatchcase(name := record.mqtt_file, MQTT_STORE.file) and not exists(data_dir / name):
        places[name], missing[name] = data_dir / name, f"{data_dir / name} is missing. {MISSING_REMEDY}"
    server = record.queues_server or ("" if record.queues_file or "://" not in store else SecretText(store).shown)
    return NodeFiles(data_dir, places, missing, server)


def _has_had_key(data_dir: Path) -> bool:
    try:
        return has_had_key(data_dir)
    except StoreError:  # the record is damaged, so a node has run
        return True


def accept_missing(files: NodeFiles) -> list[str]:
    """Remove the missing stores from the record, and return their names. Raises StoreError, ``OSError``."""
    fields = {name: kind_of(name).field for name in files.missing if name != KEY}
    if fields:
        update_record(files.data_dir, **dict.fromkeys(fields.values(), ""))
        give_to_owner(files.data_dir / RECORD, files.data_dir)
    return list(fields)
