"""The stored form of a captured message, also for the earlier commits in which `bench.versus` runs these benchmarks."""

from typing import TYPE_CHECKING

try:
    from dep2p.node.history.capture.envelope import attributes_of, captured_envelope, message_of
except ModuleNotFoundError:
    if not TYPE_CHECKING:  # its path in the last release
        from dep2p.history.capture.envelope import attributes_of, captured_envelope, message_of

__all__ = ["attributes_of", "captured_envelope", "message_of"]
