"""The table of administrative operations on queues. Pure.

An operation's HTTP route, OpenAPI entry, client call, member quota and the rights of members and tokens all derive from
its line. Its request struct has the fields and names the reply.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from dep2p.protocols.queues import admin
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.operations import (
    batches,
    consumers,
    copies,
    deferred,
    durables,
    limits,
    moves,
    offsets,
    replays,
    schedules,
    stats,
)
from dep2p.protocols.queues.rights import Right

ANSWER_TIMEOUT_S: Final = 60.0
"""Seconds that a client waits for a call that needs a commit, or another member."""


class Pacing(Enum):
    """How often, and beside what, an operation may run."""

    FREE = auto()
    """It reads, settles messages, or is a controller's step on its own shard."""
    LIMITED = auto()
    """It writes a definition or reads a whole queue, and counts against ``queue_changes_per_peer_per_s``."""
    SERIAL = auto()
    """As LIMITED, and the controller of a distributed queue applies it to all shards, one such change at a time."""


class Operation(NamedTuple):
    """One line of the table."""

    route: str | None
    """Method and path in the control API; None if only nodes send it. Fields that are not in the path are the body of
    a POST, and otherwise the query."""
    right: Right
    pacing: Pacing
    timeout_s: float = ANSWER_TIMEOUT_S
    """Seconds that a client waits for the answer."""


QUEUE: Final = "/v1/queues/{queue}"
CHANNEL: Final = QUEUE + "/channels/{channel}"
_BATCH: Final = QUEUE + "/job-batches/{batch}"
_SCHEDULE: Final = QUEUE + "/schedules/{schedule}"

OPERATIONS: Final[Mapping[type[AdminRequest[AdminReply]], Operation]] = {
    admin.ListQueues: Operation("GET /v1/queues", Right.DESCRIBE, Pacing.FREE, 30),
    admin.DescribeQueue: Operation(f"GET {QUEUE}", Right.DESCRIBE, Pacing.FREE, 10),
    admin.CreateQueue: Operation("POST /v1/queues", Right.CREATE, Pacing.LIMITED, 600),
    admin.CreateChannel: Operation(f"POST {CHANNEL}", Right.CONSUME, Pacing.SERIAL),
    admin.DeleteQueue: Operation(f"DELETE {QUEUE}", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.DeleteChannel: Operation(f"DELETE {CHANNEL}", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.PauseQueue: Operation(f"POST {QUEUE}/pause", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.ResumeQueue: Operation(f"POST {QUEUE}/resume", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.EmptyQueue: Operation(f"POST {QUEUE}/empty", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.PeekMessages: Operation(f"GET {QUEUE}/messages", Right.CONSUME, Pacing.FREE),
    admin.ExportMessages: Operation(None, Right.CONSUME, Pacing.FREE),
    admin.BrowseMessages: Operation(f"POST {QUEUE}/browse", Right.CONSUME, Pacing.FREE),
    offsets.FindOffsets: Operation(f"POST {QUEUE}/offsets", Right.CONSUME, Pacing.FREE),
    offsets.ReadColumns: Operation(f"POST {QUEUE}/columns", Right.CONSUME, Pacing.FREE),
    offsets.DescribeProducer: Operation(f"POST {QUEUE}/producer", Right.PUBLISH, Pacing.FREE),
    batches.SubmitJobs: Operation(f"POST {_BATCH}", Right.PUBLISH, Pacing.FREE),
    batches.ReadOutcomes: Operation(f"GET {_BATCH}", Right.PUBLISH, Pacing.FREE),
    batches.ForgetBatch: Operation(f"DELETE {_BATCH}", Right.PUBLISH, Pacing.FREE),
    batches.CancelBatch: Operation(f"POST {_BATCH}/cancel", Right.PUBLISH, Pacing.FREE, 600),
    batches.CancelAnyBatch: Operation(f"POST {_BATCH}/cancel-any", Right.ADMINISTER, Pacing.SERIAL, 600),
    batches.DeleteAnyBatch: Operation(f"POST {_BATCH}/delete", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.SeekChannel: Operation(f"POST {CHANNEL}/seek", Right.ADMINISTER, Pacing.SERIAL),
    admin.SetRetention: Operation(f"POST {QUEUE}/retention", Right.ADMINISTER, Pacing.SERIAL, 600),
    admin.ListDeadLetters: Operation(f"GET {CHANNEL}/dead-letters", Right.CONSUME, Pacing.FREE),
    admin.ReplayDeadLetters: Operation(f"POST {CHANNEL}/dead-letters/replay", Right.ADMINISTER, Pacing.LIMITED, 600),
    admin.DeleteDeadLetters: Operation(f"POST {CHANNEL}/dead-letters/delete", Right.ADMINISTER, Pacing.LIMITED, 600),
    replays.ReadDeadLetter: Operation(None, Right.CONSUME, Pacing.FREE),
    replays.AdoptDeadLetter: Operation(None, Right.ADMINISTER, Pacing.FREE),  # and the right to publish
    admin.ReceiveMessages: Operation(f"POST {CHANNEL}/receive", Right.CONSUME, Pacing.FREE),
    admin.AckMessages: Operation(f"POST {CHANNEL}/ack", Right.CONSUME, Pacing.FREE),
    admin.ChangeInvisible: Operation(f"POST {CHANNEL}/invisible", Right.CONSUME, Pacing.FREE),
    admin.EndReceive: Operation(None, Right.CONSUME, Pacing.FREE),
    admin.ExpandQueue: Operation(f"POST {QUEUE}/expand", Right.ADMINISTER, Pacing.SERIAL),
    admin.DescribeRoute: Operation(f"GET {QUEUE}/route", Right.DESCRIBE, Pacing.FREE),
    admin.ListConsumers: Operation(f"GET {CHANNEL}/consumers", Right.DESCRIBE, Pacing.FREE),
    admin.ListLocks: Operation(f"GET {CHANNEL}/locks", Right.DESCRIBE, Pacing.FREE),
    admin.ServeRange: Operation(None, Right.ADMINISTER, Pacing.FREE),
    admin.ReadAckFloors: Operation(None, Right.DESCRIBE, Pacing.FREE),
    admin.MayCreate: Operation(None, Right.CREATE, Pacing.FREE),
    admin.ReadFailoverGroup: Operation(None, Right.ADMINISTER, Pacing.FREE),
    consumers.CheckConsumers: Operation(None, Right.DESCRIBE, Pacing.FREE),
    copies.LocateChannel: Operation(None, Right.CONSUME, Pacing.FREE),
    limits.LimitQueue: Operation(f"POST {QUEUE}/limits", Right.ADMINISTER, Pacing.SERIAL),
    limits.SetMessageSize: Operation(f"POST {QUEUE}/message-size", Right.ADMINISTER, Pacing.SERIAL),
    limits.LimitChannel: Operation(f"POST {CHANNEL}/limits", Right.ADMINISTER, Pacing.SERIAL),
    stats.ReadStats: Operation(f"GET {QUEUE}/stats", Right.DESCRIBE, Pacing.FREE),
    deferred.ListDeferred: Operation(f"GET {QUEUE}/deferred", Right.CONSUME, Pacing.FREE),
    deferred.CancelDeferred: Operation(f"POST {QUEUE}/deferred/cancel", Right.ADMINISTER, Pacing.LIMITED),
    deferred.RescheduleDeferred: Operation(f"POST {QUEUE}/deferred/reschedule", Right.ADMINISTER, Pacing.LIMITED),
    schedules.SetSchedule: Operation(f"POST {_SCHEDULE}", Right.ADMINISTER, Pacing.LIMITED),
    schedules.ListSchedules: Operation(f"GET {QUEUE}/schedules", Right.CONSUME, Pacing.FREE),
    schedules.DeleteSchedule: Operation(f"DELETE {_SCHEDULE}", Right.ADMINISTER, Pacing.LIMITED),
    durables.ListDurables: Operation(f"GET {QUEUE}/durables", Right.CONSUME, Pacing.FREE),
    durables.ResetDurable: Operation(f"POST {QUEUE}/durables/reset", Right.ADMINISTER, Pacing.LIMITED),
    durables.DeleteDurable: Operation(f"POST {QUEUE}/durables/delete", Right.ADMINISTER, Pacing.LIMITED),
    durables.ListSetAside: Operation(f"GET {QUEUE}/durables/set-aside", Right.CONSUME, Pacing.FREE),
    durables.DropSetAside: Operation(f"POST {QUEUE}/durables/drop", Right.ADMINISTER, Pacing.LIMITED),
    durables.RetrySetAside: Operation(f"POST {QUEUE}/durables/retry", Right.ADMINISTER, Pacing.LIMITED),
    moves.MovePartition: Operation(f"POST {QUEUE}/move", Right.ADMINISTER, Pacing.LIMITED),
    moves.ReplacePartition: Operation(f"POST {QUEUE}/replace", Right.ADMINISTER, Pacing.LIMITED),
    moves.ExpectWorkers: Operation(None, Right.ADMINISTER, Pacing.FREE),
    moves.StageShard: Operation(None, Right.ADMINISTER, Pacing.FREE),
    moves.TrailShard: Operation(None, Right.ADMINISTER, Pacing.FREE),
    moves.CopyShard: Operation(None, Right.ADMINISTER, Pacing.FREE),
    moves.ReadShard: Operation(None, Right.DESCRIBE, Pacing.FREE),  # and the secret of the move
}
_PAGED: Final = (
    admin.PeekMessages,
    admin.BrowseMessages,
    admin.ListDeadLetters,
    admin.ReceiveMessages,
    deferred.ListDeferred,
    offsets.ReadColumns,
    batches.SubmitJobs,
    batches.ReadOutcomes,
)


def daemon_timeout_s(request: AdminRequest[AdminReply], *, names_peer: bool) -> float | None:
    """Return the timeout of a call that the daemon times instead of the client; None for any other.

    Only the daemon sees whether a page is still on its way from another member.
    """
    timeout_s = OPERATIONS[type(request)].timeout_s
    if timeout_s < ANSWER_TIMEOUT_S or not (names_peer or isinstance(request, _PAGED)):
        return None
    return timeout_s + (request.wait_s if isinstance(request, admin.ReceiveMessages) else 0.0)
