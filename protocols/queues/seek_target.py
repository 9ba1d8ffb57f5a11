"""Where a seek leaves a channel in one partition, and which unfinished messages lie before that. Pure."""

from typing import NamedTuple

from dep2p.protocols.queues.cursor import PartitionCursor
from dep2p.protocols.queues.records import StateRow


class SeekTarget(NamedTuple):
    """A new ack floor, and the part of the channel's progress above it that survives the seek."""

    ack_floor: int
    done: list[tuple[int, int]]
    states: list[StateRow]


def unfinished_up_to(position: PartitionCursor, seq: int) -> int:
    """Count the messages up to a number that the channel has not finished."""
    low, high = position.cursor.ack_floor + 1, min(seq, position.log.visible)
    return sum(position.log.count(*each) for each in position.done.outside(low, high)) if low <= high else 0


def keeping_unfinished(position: PartitionCursor, seq: int) -> SeekTarget:
    """Return the target that repeats all messages after a number, and leaves the earlier ones as they are."""
    ack_floor = position.cursor.ack_floor
    if seq <= ack_floor:
        return SeekTarget(seq, [], [])
    states = [state for each, state in position.states.items() if each <= seq]
    return SeekTarget(ack_floor, position.done.inside(ack_floor + 1, seq), states)
