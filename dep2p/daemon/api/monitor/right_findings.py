"""The findings about work that a change of members or of their rights has stopped. Pure."""

import shlex
from typing import NamedTuple

from dep2p.control.monitor import Attention
from dep2p.daemon.api.monitor.advice import command
from dep2p.protocols.capture.condition import DeniedCapture
from dep2p.types import PeerId


class OrphanedSchedule(NamedTuple):
    """A schedule that publishes nothing, because the member that set it was removed."""

    realm: str
    queue: str
    name: str


class DeniedShard(NamedTuple):
    """A member that stores a shard of a distributed queue, and lacks the right to serve it."""

    realm: str
    queue: str
    host: PeerId
    held: tuple[str, ...]
    """Its rights."""


def denied_shard_finding(shard: DeniedShard, host: str) -> Attention:
    """Return what the operator is told about such a shard. ``host`` names its member."""
    needed = f"queue-host:{shard.queue}"
    text = f"A shard of the queue {shard.queue} takes and gives no messages, because {host} lacks the right {needed}"
    admit = command("realm admit", shard.host, "--rights", ",".join([*shard.held, needed]), realm=shard.realm)
    todo = f"On an admin, run {admit}. To take the right away, move its partitions first."
    return Attention(kind="problem", level="warn", text=text, todo=todo, table="queues", filter=shard.queue)


def denied_capture_finding(own: PeerId, realm: str, capture: DeniedCapture) -> Attention:
    """Return what the operator is told about a capture that this node's certificate does not allow."""
    text = (
        f"Members send nothing to the capturing queue {capture.queue}, because this node's certificate lacks "
        f"{' and '.join(capture.lacking)}"
    )
    # `--rights` replaces a member's rights, so the command repeats those that it has.
    rights, in_realm = shlex.quote(",".join([*capture.held, *capture.lacking])), f"--realm {shlex.quote(realm)}"
    todo = (
        f"On an admin, run `dep2p realm admit {own} {in_realm} --rights {rights}`. Or delete the queue here with "
        f"`dep2p queue rm {capture.queue} {in_realm}`."
    )
    return Attention(kind="problem", level="warn", text=text, todo=todo, table="queues")


def orphaned_schedule_finding(schedule: OrphanedSchedule) -> Attention:
    """Return what the operator is told about a schedule whose member was removed."""
    text = (
        f"The schedule {schedule.name} of the queue {schedule.queue} does not run, because the member that set it "
        "was removed or replaced"
    )
    arguments = f"{schedule.queue} {schedule.name} --realm {shlex.quote(schedule.realm)}"
    todo = f"Have a current member set it again, or delete it with `dep2p queue schedule rm {arguments}`."
    return Attention(kind="problem", level="warn", text=text, todo=todo, table="queues")
