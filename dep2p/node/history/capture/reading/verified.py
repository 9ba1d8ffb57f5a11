"""Saves a capturing node from decoding and verifying a live message again for each of its own readers."""

from collections.abc import Sequence
from typing import Final

from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import envelope_of
from dep2p.protocols.capture.wire import Row

_GENERATION_ITEMS: Final = 512
_MESSAGE_BYTES_MAX: Final = 1_024


class VerifiedMessages:
    """A cache of recent small messages with valid signatures. A stored message matches only if all its bytes are the
    same."""

    def __init__(self) -> None:
        self._older: dict[bytes, RpcMessage] = {}
        self._newer: dict[bytes, RpcMessage] = {}

    def add(self, messages: Sequence[RpcMessage]) -> None:
        """Remember messages whose signatures this node has checked."""
        if len(self._newer) >= _GENERATION_ITEMS:
            self._older, self._newer = self._newer, {}
        for each in messages:
            if len(each.data) + each.headers.size_bytes <= _MESSAGE_BYTES_MAX:
                self._newer[envelope_of(each)] = each

    def of(self, rows: Sequence[Row]) -> list[tuple[Row, RpcMessage]]:
        """Return each row of a page with its cached message; an empty list if any is not cached."""
        found: list[tuple[Row, RpcMessage]] = []
        for row in rows:
            _, _, envelope, data = row
            known = self._newer.get(envelope) or self._older.get(envelope)
            if known is None or known.data != data:
                return []
            found.append((row, known))
        return found
