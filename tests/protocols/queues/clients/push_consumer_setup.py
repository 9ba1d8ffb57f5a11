"""What `test_push_consumer.py` shares with other tests."""

from dep2p.protocols.queues.clients.process_queue import ProcessQueueEntry
from dep2p.protocols.queues.clients.push_consumer import (
    Arrived,
    Effect,
    Mode,
    PushCore,
    SendResult,
    StartHandler,
)
from dep2p.protocols.queues.wire.frames import Settle
from dep2p.protocols.timing.backoff import Backoff


def make(mode: Mode = "fifo", **options: int) -> PushCore:
    given_ = {"concurrency": 4, "items_max": 100, "bytes_max": 1_000, "attempts_max": 3, **options}
    return PushCore(mode, backoff=Backoff(1.0, 30.0), **given_)


def arrivals(*keys: str, first: int = 1, partition: int = 1, deadline: float = 60.0, size: int = 1) -> list[Arrived]:
    return [Arrived(partition, first + n, key, size, 1, deadline, None) for n, key in enumerate(keys)]


def started(effects: list[Effect]) -> list[ProcessQueueEntry]:
    return [effect.entry for effect in effects if isinstance(effect, StartHandler)]


def outcome(effects: list[Effect]) -> list[tuple[int, Settle, bool]]:
    return [(effect.entry.seq, effect.fate, effect.confirmed) for effect in effects if isinstance(effect, SendResult)]
