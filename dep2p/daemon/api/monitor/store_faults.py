"""The stores that fail now, for `dep2p status`, `dep2p check` and ``/readyz``."""

from typing import NamedTuple

from dep2p.storage.kinds import DELIVERY_STORE, MQTT_STORE, QUEUE_STORE, STORE_KINDS
lazy from dep2p.daemon.api.context import Control


class StoreFault(NamedTuple):
    """Why a store fails, and whether that makes the daemon unready."""

    store: str
    problem: str
    is_down: bool


def store_faults(control: "Control") -> list[StoreFault]:
    """Return the fault of each store that has one."""
    queues, delivery = control.node.queue_store, control.node.journal.health
    states = {
        DELIVERY_STORE: (delivery.problem, delivery.is_down),
        QUEUE_STORE: (queues.problem(), queues.is_down()),
        MQTT_STORE: ("", False) if control.mqtt is None else control.mqtt.store_state(),
    }
    return [StoreFault(kind.name, *states[kind]) for kind in STORE_KINDS if any(states[kind])]
