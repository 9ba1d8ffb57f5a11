"""The requests to a keeper of retained values, and their replies, in MessagePack (docs/spec/retained.md). Pure."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dep2p.errors import ProtocolError
from dep2p.protocols.capture.reconcile import Ranges, RangeSummary
from dep2p.protocols.capture.wire import Number

SCOPE_BYTES_MAX: Final = 65_536

ValueRow = tuple[Number, bytes, bytes]
"""A value's age in milliseconds, its envelope, and its data."""
_Topic = Annotated[str, Meta(min_length=1, max_length=1_024)]


class PrepareValue(Struct, frozen=True, tag_field="op", tag="prepare"):
    """Ask a keeper for a topic's current stamp, and whether a value of this size fits. ``size_bytes`` is 0 for a
    deletion."""

    topic: _Topic
    size_bytes: Number


class ValuePrepared(Struct, frozen=True):
    """The reply to `PrepareValue`."""

    stamp: Number
    """The stamp of the topic's current value or deletion; 0 if there is none."""
    now_us: Number
    refusal: str = ""
    """The limit that the value would exceed."""


class PutValues(Struct, frozen=True, tag_field="op", tag="put"):
    """Commit those of the values that are later than the stored ones."""

    rows: list[ValueRow]
    is_repair: bool = False
    """Whether another keeper has accepted them already."""


class ValuesPut(Struct, frozen=True):
    """The reply to `PutValues`."""

    refusal: str = ""
    """The limit that one of the values would have exceeded."""


class DescribeValues(Struct, frozen=True, tag_field="op", tag="describe", omit_defaults=True):
    """Describe the keeper's copy."""

    wants_news: bool = False
    """Set by a leaf that subscribes to values and seldom polls. It asks the keeper to send one `ValuesChanged` when
    there is news."""


class ValuesChanged(Struct, frozen=True, tag_field="op", tag="changed"):
    """From a keeper to a leaf: a value that it subscribes to has come without its live message."""


class ValuesDescribed(Struct, frozen=True):
    """The reply to `DescribeValues`. All fields are 0 in a realm without values."""

    run: Number = 0
    """A random id of the keeper's current run. Changes are numbered anew in each run."""
    end: Number = 0
    digest: int = 0


class ReadValues(Struct, frozen=True, tag_field="op", tag="read"):
    """Return the values and deletions of a topic or pattern that changed after a number."""

    topic: _Topic
    run: Number
    after: Number


class ValuesPage(Struct, frozen=True):
    """The reply to `ReadValues` and `FetchValues`."""

    rows: list[ValueRow]
    after: Number
    is_end: bool


class CompareValues(Struct, frozen=True, tag_field="op", tag="compare"):
    """Compare two copies, and send later changes to the caller."""

    ranges: Ranges
    is_first: bool = False
    """Whether a comparison begins with this request."""
    is_mutual: bool = False
    """Whether the keeper is to ask the caller in turn."""
    scope: Annotated[list[_Topic], Meta(max_length=1_024)] | None = None
    """From a leaf, in the first request: the names and patterns whose values it keeps."""

    def __post_init__(self) -> None:
        if sum(map(len, self.scope or ())) > SCOPE_BYTES_MAX:
            raise ValueError(f"a scope may have at most {SCOPE_BYTES_MAX} bytes")


class ValuesCompared(Struct, frozen=True, omit_defaults=True):
    """The reply to `CompareValues`, and without ranges to `WantValues`."""

    ranges: list[RangeSummary] = []
    now_us: Number | None = None
    """The keeper's Unix time in microseconds, if it has accepted a leaf's ``scope``."""


class WantValues(Struct, frozen=True, tag_field="op", tag="want"):
    """Send the caller the values with these keys."""

    keys: Annotated[list[bytes], Meta(max_length=4_096)]


class FetchValues(Struct, frozen=True, tag_field="op", tag="fetch"):
    """Return the values with these keys. The page's ``after`` is the number of keys that it covers."""

    keys: Annotated[list[bytes], Meta(max_length=4_096)]
    skips_logged: bool = False
    """Whether to leave out the values that the caller should get from their authors' outboxes anyway."""


KeeperRequest = (
    PrepareValue | PutValues | DescribeValues | ReadValues | CompareValues | WantValues | FetchValues | ValuesChanged
)
_REQUESTS: Final = msgspec.msgpack.Decoder(KeeperRequest)


def decode_keeper_request(raw: bytes) -> KeeperRequest:
    """Raises ProtocolError."""
    try:
        request: KeeperRequest = _REQUESTS.decode(raw)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"a request for retained values is malformed: {error}") from None
    return request
