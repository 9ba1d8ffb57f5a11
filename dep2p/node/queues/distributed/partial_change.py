"""The error of a change that some shards have carried out, and another has not. Pure."""

from collections.abc import Mapping

from dep2p.errors import Dep2pError
from dep2p.errors.own_removal import reworded
from dep2p.protocols.queues.admin import AdminReply, MessageCount


def with_what_is_done(error: Exception, what: str, done: str, replies: Mapping[int, AdminReply]) -> Exception:
    """Return the error of a shard, with what the others have done. ``replies`` are theirs, by partition.

    ``what`` is in the plural, and ``done`` is a participle such as "deleted".
    """
    if not replies or not isinstance(error, Dep2pError):
        return error
    counts = [each.messages for each in replies.values() if isinstance(each, MessageCount)]
    amount = f" ({sum(counts):,})" if counts else ""
    partitions = ("partition " if len(replies) == 1 else "partitions ") + ", ".join(map(str, sorted(replies)))
    return reworded(
        error,
        f"{what}{amount} of {partitions} are already {done}, and those of the others may be. "
        f"Repeat it when this is fixed: {error}",
    )


def with_what_follows(error: Dep2pError) -> Dep2pError:
    """Return the error of a shard, for a change that the controller has recorded."""
    return reworded(
        error,
        "the change is recorded, and in force at each shard that has answered. The others get it soon after their "
        f"nodes are back: {error}",
    )
