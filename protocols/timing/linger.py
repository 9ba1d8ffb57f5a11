"""Batching under load.

An MQTT client has some 20 messages in flight, so its reads are small, and a signature, a frame and a commit for
each read would cost several times as much as its messages.
"""

from typing import Final

MESSAGES_MIN: Final = 4
"""Fewer messages than this are no load."""
_PER_MESSAGE_S: Final = 0.001
_LINGER_MAX_S: Final = 0.02
BATCH_BYTES: Final = 131_072
"""A batch of this size gains nothing from waiting."""


def linger_s(messages: int) -> float:
    """Return how long to collect messages after sending this many. Single messages are never delayed."""
    return 0.0 if messages < MESSAGES_MIN else min(_LINGER_MAX_S, messages * _PER_MESSAGE_S)
