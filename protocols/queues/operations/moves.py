"""Requests that move a partition to another node: the operator's, and those between the nodes. Pure."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from dep2p.protocols.queues.admin import AdminReply, ChannelRequest, Done, Partition, QueueRequest, QueueRoute, Whole
from dep2p.protocols.queues.flow.moves import ShardStage

Secret = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
Seq = Annotated[int, Meta(ge=0, lt=2**40)]
Attempts = Annotated[int, Meta(ge=0, lt=2**31)]


class MovePartition(QueueRequest[QueueRoute], frozen=True, kw_only=True, tag="move"):
    """Start moving a partition to a node. Naming the node that has it cancels the move."""

    partition: Partition
    node: str
    """A peer id; "home" is the controller."""


class ReplacePartition(QueueRequest[QueueRoute], frozen=True, kw_only=True, tag="replace"):
    """Replace a partition's lost shard with an empty one on a node."""

    partition: Partition
    node: str
    """A peer id; "home" is the controller."""
    force: bool = False
    """Whether a shard counts as lost when its node is unreachable. If that node comes back, the shard hands over the
    jobs that it has taken since, and is deleted."""


class ExpectWorkers(ChannelRequest[Done], frozen=True, kw_only=True, tag="expect_workers"):
    """Tell a shard that a channel has workers, which a barrier keeps away from it for now."""


class ShardProgress(AdminReply, frozen=True, kw_only=True):
    """The progress of a shard in its stage."""

    is_ready: bool
    """Whether the next stage may begin."""
    left: Whole = 0
    """Messages in flight at the old shard, or about those that the new one has not copied."""


class StageShard(QueueRequest[ShardProgress], frozen=True, kw_only=True, tag="stage"):
    """Bring a shard into a stage of the move of that number."""

    number: Whole
    stage: ShardStage
    secret: Secret


class ShardTrail(AdminReply, frozen=True, kw_only=True):
    """A shard's latest move, as in `ShardMove`."""

    number: Whole
    stage: ShardStage
    target: str = ""
    wall_us: Whole = 0
    """The clock of its node."""
    loaded_for_s: float = 0.0
    loaded_seq: Whole = 0
    """How long ago its node has read it from the store, and its last number at that time."""


class TrailShard(QueueRequest[ShardTrail], frozen=True, kw_only=True, tag="trail"):
    """Read a shard's latest move. With ``target``, first store that the shard is about to move to that node."""

    target: Annotated[str, Meta(max_length=128)] = ""


class CopyShard(QueueRequest[ShardProgress], frozen=True, kw_only=True, tag="copy"):
    """Let an arriving shard copy for a moment from the node ``source``."""

    source: str
    secret: Secret
    is_frozen: bool = False
    """Whether the old shard changes no more: the new one copies everything, and has arrived then."""


class ShardPart(AdminReply, frozen=True, kw_only=True):
    """A part of a shard, as it is stored."""

    end: Whole = 0
    """The number of the last message here plus the count of those behind it, or the bytes of the whole state."""
    messages: tuple[tuple[Seq, bytes, bytes], ...] = ()
    """Number, meta and body."""
    dead: tuple[tuple[Whole, Seq, Whole, Attempts, bytes, bytes, bytes], ...] = ()
    """Id, number, time, attempts, meta, body and history."""
    state: bytes = b""
    """A piece of `ShardState` in MessagePack."""


class ReadShard(QueueRequest[ShardPart], frozen=True, kw_only=True, tag="read_shard"):
    """Read a moving shard behind a message's number, a dead letter's id, or a byte of its state."""

    secret: Secret
    part: Literal["messages", "dead", "outcomes", "state"]
    after: Whole
    channel: str = ""
    batch: str = ""
    """The stored name of the batch whose outcomes are read, as `ShardPart.dead`."""


class ShardChannelState(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A channel of a frozen shard."""

    ack_floor: Seq
    delivered_up_to: Seq
    done: list[tuple[Seq, Seq]]
    states: list[tuple[Seq, Attempts, Whole, bytes]]
    """Number, attempts, due time and history."""
    last_dead_id: Whole
    epoch: Whole


class ShardState(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A frozen shard without its messages and dead letters."""

    definition: bytes
    last_seq: Seq
    trimmed: Seq
    gaps: list[tuple[Seq, Seq]]
    channels: dict[str, ShardChannelState]
    remembered: list[tuple[str, str, bytes]]
    """Its memory of publishes: the definitions ``KIND/PARTITION/NAME`` as kind, name and value."""
