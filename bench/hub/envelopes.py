"""The stored form of a captured message, also for the earlier commits in which `bench.versus` runs these benchmarks."""

from typing import TYPE_CHECKING

try:
    from dep2p.history.capture.envelope import attributes_of, captured_envelope, message_of
except ModuleNotFoundError:
    if not TYPE_CHECKING:  # the path up to release 0.9.0
        from dep2p.pubsub.capture.envelope import attributes_of, captured_envelope, message_of

__all__ = ["attributes_of", "captured_envelope", "message_of"]
