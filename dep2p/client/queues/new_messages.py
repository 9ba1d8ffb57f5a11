"""Builds the control API's requests for publishing to a queue."""

from base64 import b64encode
from collections.abc import Sequence
from typing import TypedDict, Unpack

from msgspec import convert

from dep2p.control.encoding import encode_headers, fields_of
from dep2p.control.queues import BatchMessage, NewQueueMessages
from dep2p.protocols.queues.options import MessageOptions
from dep2p.types import Headers


class _OptionFields(TypedDict):
    key: str
    tags: tuple[str, ...]
    priority: int
    delay_s: float
    headers: dict[str, object]


def option_fields(
    *, key: str = "", tags: Sequence[str] = (), priority: int = 0, delay_s: float = 0.0, headers: Headers | None = None
) -> _OptionFields:
    """Return a caller's options as fields of a call."""
    encoded = encode_headers(headers or {})
    return _OptionFields(key=key, tags=tuple(tags), priority=priority, delay_s=delay_s, headers=encoded)


def new_messages(
    bodies: Sequence[bytes], timeout_s: float | None, **options: Unpack[MessageOptions]
) -> NewQueueMessages:
    """Return the request for messages with the same options."""
    texts = tuple(b64encode(body).decode("ascii") for body in bodies)
    return NewQueueMessages(bodies=texts, timeout_s=timeout_s, **option_fields(**options))


def batch_message(body: bytes, **options: Unpack[MessageOptions]) -> BatchMessage:
    """Make a message of a batch. Raises ``ValueError`` for values out of their bounds."""
    return convert(
        fields_of(BatchMessage(body=b64encode(body).decode("ascii"), **option_fields(**options))), BatchMessage
    )
