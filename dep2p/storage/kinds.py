"""The stores of a node. Its record, its health, backups and `dep2p verify` all follow this list."""

from typing import Final, NamedTuple

from dep2p.config.node_record import OUTBOX, QUEUES, NodeRecord


class StoreKind(NamedTuple):
    """One store of a node."""

    name: str
    """As in "the queue store"."""
    file: str
    """The name of its file in a backup, or a pattern if each realm has one."""
    field: str
    """The field of the node's record that says where the file is."""
    contents: str
    """Its contents, as the report of a loss names them."""
    backup_route: str
    """Where a running daemon serves a copy."""

    def place_in(self, record: NodeRecord) -> str:
        """Return where the file was when the node last opened it; empty if there was none."""
        return str(getattr(record, self.field))


DELIVERY_STORE: Final = StoreKind("delivery", OUTBOX, "outbox_file", "reliable messages", "/v1/outbox-backup")
QUEUE_STORE: Final = StoreKind("queue", QUEUES, "queues_file", "queued messages", "/v1/queue-backup")
MQTT_STORE: Final = StoreKind("MQTT", "mqtt/*.sqlite", "mqtt_file", "MQTT messages", "/v1/mqtt-backup")
STORE_KINDS: Final = (QUEUE_STORE, DELIVERY_STORE, MQTT_STORE)
