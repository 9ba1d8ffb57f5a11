"""The key and the stores of a node that a program opens, checked against the record in its data directory."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from dep2p.base.seams import entropy, time
from dep2p.config.node_record import KEY, read_record, record_if_readable, record_start, refuse_lost_key, update_record
from dep2p.errors import StoreError
from dep2p.identity import Identity
from dep2p.node.queues.settings import QueueSettings
from dep2p.node.wiring.former_store import require_nothing_left
from dep2p.node.wiring.services import NodeServices, OutboxKind
from dep2p.storage.recorded_stores import RecordedStores, record_opened

_RUN_SEQNOS: Final = 1 << 36
"""More than a node publishes in one run."""


class NodeParts:
    """What one start of a node consists of. Without a data directory it checks and writes nothing."""

    def __init__(
        self, data_dir: Path | None, identity: Identity | None, queues: QueueSettings | None, outbox: OutboxKind
    ) -> None:
        """Check the stores, and load or create the key unless it is given. Raises IdentityError, StoreError."""
        self._key: dict[str, str] = {}
        self._stored: tuple[Path, RecordedStores] | None = None
        self._term = 0
        self.first_seqno: int = time.time_ns()
        if data_dir is not None:
            if self.first_seqno <= (before := record_if_readable(data_dir).first_seqno):
                # The random part keeps a restored node from using the seqnos of a run that it has forgotten.
                self.first_seqno = before + _RUN_SEQNOS + entropy.randbelow(_RUN_SEQNOS)
            stores = RecordedStores(data_dir, (queues or QueueSettings()).store, has_outbox=outbox != "memory")
            # A program may delete a store's file to empty it. That is reported as a loss, and does not stop it.
            stores.require(unless_counted=True)
            if (former := stores.former_file()) is not None:
                require_nothing_left(data_dir, former)
            self._stored = data_dir, stores
            if identity is None:
                record = read_record(data_dir)
                self._key["key_file"] = place = record.key_file if record and record.key_file else KEY
                refuse_lost_key(data_dir, data_dir / place)
                identity = Identity.load_or_create(data_dir / place)
        self.identity: Identity = identity or Identity.generate()

    def record(self, services: NodeServices, addrs: Sequence[str]) -> None:
        """Record the parts. Call it when the stores are open: their locks show that no other node uses them."""
        if self._stored is not None:
            data_dir, stores = self._stored
            term = self._term = services.queue_store.term
            if (loss := stores.loss(term, services.queue_store.batches[0])) is not None:
                services.losses.add(loss)
            record_start(
                data_dir,
                self.identity.peer_id,
                queues_term=term,
                queues_written=(0, 0),
                first_seqno=self.first_seqno,
                addrs=tuple(addrs),
                **self._key,
                **stores.opened(),
            )
            record_opened(data_dir, services.files, services.losses.add)

    def record_stop(self, services: NodeServices) -> None:
        """Record how far the queues' server was written."""
        if self._stored is not None and self._term:
            with suppress(OSError, StoreError):
                update_record(self._stored[0], queues_written=(self._term, services.queue_store.batches[1]))
