"""The queues' messages that would be cut off with a member, for whoever removes it or changes its rights."""

import shlex

from dep2p.control.reply import Reply
from dep2p.protocols.rights.right_set import EVERY_NAME, RightKind, RightSet


class MemberHolding(Reply, frozen=True):
    """Something that only one member stores."""

    what: str
    """Such as "partition 3 of the queue 'orders'"."""
    command: str
    """The command that moves it. Words in capitals are for the operator to fill in."""
    queue: str = ""
    """The name for which the member needs the right ``queue-host``; empty if that is not known."""
    pattern: str = ""
    """The topics of a capture, for which the member needs the right ``subscribe``."""


class MemberHoldings(Reply, frozen=True):
    """What only one member stores of a realm's queues, as far as the members that answer know."""

    holdings: tuple[MemberHolding, ...]
    has_answered: bool = True
    """False if the member itself could not be asked, so that it may have more."""


def may_cut_off(old: RightSet, new: RightSet) -> bool:
    """Whether this change of a member's rights could keep it from serving something that it stores."""
    keeps_all = new == old or (new.allows(RightKind.QUEUE_HOST) and new.allows(RightKind.SUBSCRIBE))
    return old.allows_some(RightKind.QUEUE_HOST) and not keeps_all


def cut_off_by(found: MemberHoldings, old: RightSet, new: RightSet) -> MemberHoldings:
    """Return the holdings that a member can serve with its old rights, as far as is known, and not with the new."""

    def is_served(each: MemberHolding, rights: RightSet) -> bool:
        may_read = not each.pattern or rights.allows(RightKind.SUBSCRIBE, each.pattern)
        return may_read and rights.allows(RightKind.QUEUE_HOST, each.queue or EVERY_NAME)

    served = (each for each in found.holdings if not each.queue or is_served(each, old))
    return MemberHoldings(tuple(each for each in served if not is_served(each, new)), found.has_answered)


def shard_holding(realm: str, queue: str, partition: int | None) -> MemberHolding:
    """Describe a shard. Only its controller knows the number of its ``partition``."""
    what = "a partition" if partition is None else f"partition {partition}"
    number = "PARTITION" if partition is None else str(partition)
    return MemberHolding(f"{what} of the queue {queue!r}", _command(realm, "move", queue, number, "MEMBER"), queue)


def capture_holding(realm: str, queue: str, pattern: str, *, is_last_only: bool) -> MemberHolding:
    """Describe the only copy of a capture. ``queue`` is empty if its name is not known."""
    command = _command(realm, "create", queue or "NAME", "--capture", pattern, *["--last-only"] * is_last_only)
    return MemberHolding(
        f"the only copy of the capture of {pattern!r}", f"{command}  # on another member", queue, pattern
    )


def queue_holding(realm: str, queue: str, peer: str, messages: int | None) -> MemberHolding:
    """Describe a whole queue. ``messages`` is None if its member does not answer."""
    count = "an unknown number of" if messages is None else f"{messages:,}"
    command = _command(realm, "export", queue, "--peer", peer, "--output", "FILE")
    return MemberHolding(f"the queue {queue!r}, with {count} unfinished messages", command, queue)


def _command(realm: str, *words: str) -> str:
    return shlex.join(["dep2p", "queue", *words, "--realm", realm])
