"""Members and calls of a node in earlier releases, on top of those of today."""
# pyright: reportPrivateUsage=false

from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from dep2p.base.aliases import warn
from dep2p.deprecated.results import as_json
from dep2p.protocols.queues.admin import ReceivedMessage, operation_of
from dep2p.protocols.queues.operations.catalog import OPERATIONS

if TYPE_CHECKING:
    from dep2p.delivery.receipts import Receipt
    from dep2p.delivery.service import ReliableDelivery
    from dep2p.node.queues_api import NodeQueues
    from dep2p.pubsub.service import PubSub
    from dep2p.queues.api.queues import Queues
    from dep2p.queues.api.simple_consumer import SimpleConsumer
    from dep2p.testing.memory import MemoryHost
    from dep2p.types import PeerId


def pause(queues: "Queues", name: str, channel: None = None) -> Awaitable[None]:
    """Pause all channels."""
    warn(f"Queues.pause(channel={channel})", "pause_all")
    return queues.pause_all(name)


def resume(queues: "Queues", name: str, channel: None = None) -> Awaitable[None]:
    """Resume all channels."""
    warn(f"Queues.resume(channel={channel})", "resume_all")
    return queues.resume_all(name)


def empty(queues: "Queues", name: str, channel: None = None) -> Awaitable[int]:
    """Empty all channels."""
    warn(f"Queues.empty(channel={channel})", "empty_all")
    return queues.empty_all(name)


def replay(queues: "Queues", name: str, channel: str, ids: None = None) -> Awaitable[int]:
    """Replay all dead letters."""
    warn(f"Queues.replay(ids={ids})", "replay_all")
    return queues.replay_all(name, channel)


async def dead(queues: "Queues", name: str, channel: str, *, after: int = 0, count: int = 100) -> object:
    """The dead letters as dictionaries."""
    return as_json(await queues.dead_letters(name, channel, after=after, count=count))


async def forget_dead(queues: "Queues", name: str, channel: str, ids: Sequence[int] | None = None) -> int:
    """Delete some dead letters, or all of them."""
    if ids is None:
        return await queues.delete_all_dead_letters(name, channel)
    return await queues.delete_dead_letters(name, channel, ids)


def is_elsewhere(queues: "Queues", name: str, order_key: str, message_id: str) -> bool:
    """Whether a message is not in the partition of its key."""
    return queues.is_off_partition(name, order_key, message_id)


async def ask(queues: "Queues", op: str, fields: Mapping[str, object]) -> object:
    """Run an operation that is given by its name and a dictionary."""
    warn("Queues.ask(op, fields)", "the method of that operation")
    kind = next((each for each in OPERATIONS if operation_of(each) == op), None)
    if kind is None:
        raise ValueError(f"queues have no operation {op!r}")
    given = dict(fields)
    for everything, choice in (("all_channels", "channel"), ("all", "ids")):
        if everything in kind.__struct_fields__ and choice not in given:
            given[everything] = True
    answer = as_json(await queues.ask(msgspec.convert(given, kind)))
    return answer | {
        old: answer[new] for old, new in (("dead", "dead_letters"), ("left", "pending_deletions")) if new in answer
    }


def statistics(queues: "NodeQueues") -> dict[str, object]:
    """The counters of the node's queues and of their store."""
    return queues._engine.statistics()


async def change_invisible_duration(
    consumer: "SimpleConsumer", message: ReceivedMessage | str, seconds: float
) -> float:
    """Change how long a received message stays invisible."""
    return await consumer.change_invisible(message, seconds)


def keep_connected(host: "MemoryHost", peer: "PeerId", by: None = None) -> None:
    """Keep a connection for the app."""
    warn(f"MemoryHost.keep_connected(by={by})", "by=…, which names who wants the connection")
    host.keep_connected(peer, "app")


def is_connected(delivery: "ReliableDelivery", peer: "PeerId") -> bool:
    """Whether the peer is this node, or has a connection to it."""
    return peer == delivery.own_peer or bool(delivery.host.connections(peer))


def want_confirmation(pubsub: "PubSub", topic: str, message_id: bytes) -> None:
    """Tell the subscriptions of a topic that a publisher waits until a message is handled."""
    for subscription in pubsub.joined.local_readers(topic, None):
        subscription.want_confirmation(message_id)


def body_of_try(receipt: "Receipt") -> bytes:
    """Return the body, which every try carries."""
    return receipt.body


is_whole: property = property(lambda _receipt: True)


def _messaging(delivery: "ReliableDelivery") -> object:
    watch: Any = delivery._watch_handlers  # a method of the realm's messaging
    return watch.__self__


messaging: property = property(_messaging)
