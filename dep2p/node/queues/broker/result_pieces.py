"""Joins the pieces in which a worker behind a thin link sends a large result."""

from typing import Final

from msgspec.structs import replace

from dep2p.protocols.queues.jobs import RESULT_BYTES_MAX, JobValue
from dep2p.protocols.queues.wire.frames import DeliveryResult

_BYTES_MAX: Final = 2 * RESULT_BYTES_MAX
"""It only bounds the memory. The batch refuses a result that is too large, and says so."""


class ResultPieces:
    """The beginning of the one result that a consumer is sending."""

    def __init__(self) -> None:
        self._key: tuple[int, int] | None = None
        self._body = bytearray()

    def add(self, piece: DeliveryResult, value: JobValue) -> bool:
        """Keep a piece. Return False if what comes before it is not here."""
        key = piece.partition, piece.seq
        if not value.offset:
            self._key, self._body = key, bytearray()
        if (key, value.offset) != (self._key, len(self._body)) or value.offset + len(value.body) > _BYTES_MAX:
            return False
        self._body += value.body
        return True

    def whole(self, last: DeliveryResult, value: JobValue) -> DeliveryResult | None:
        """Return the result that this piece ends, or None if `add` would refuse it."""
        if not self.add(last, value):
            return None
        body, self._key, self._body = bytes(self._body), None, bytearray()
        return replace(last, value=JobValue(value.form, body))
