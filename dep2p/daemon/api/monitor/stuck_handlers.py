"""The rule that tells a stuck handler of reliable messages from a slow one. Pure."""

from typing import Final

from dep2p.node.pubsub.unconfirmed import HandlerWait

_STUCK_MIN_S: Final = 60.0
_STUCK_FACTOR: Final = 10
_FIRST_MESSAGE_S: Final = 300.0


def is_stuck(wait: HandlerWait) -> bool:
    """Whether a handler has been silent for much longer than ever before."""
    if wait.slowest_s is None:
        return wait.waited_s > _FIRST_MESSAGE_S
    # Programs do not confirm plain messages one by one, so their progress through a backlog of those is invisible.
    return wait.waited_s > max(_STUCK_MIN_S, wait.slowest_s * max(_STUCK_FACTOR, wait.plain_ahead + 1))
