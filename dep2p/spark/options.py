"""The options of the source and the sink. Spark passes them as text, and ignores the case of their names."""

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dep2p.errors import ConfigError
from dep2p.protocols.queues.names import check_name
from dep2p.protocols.queues.operations.offsets import READER_NAME

EARLIEST: Final = -2
LATEST: Final = -1
"""Kafka's numbers for the two ends of a partition."""

_Positive = Annotated[int, Meta(ge=1, le=2**53)]
_Milliseconds = Annotated[int, Meta(ge=0, le=10**14)]
_Offset = Annotated[int, Meta(ge=EARLIEST, le=2**53)]
_TTL_MAX_MS: Final = 30 * 86_400_000
_RANGES: Final = {
    "txnversion": "the batch's id, from 0 to 4294967295",
    "ttlms": f"milliseconds as a whole number, from 1 to {_TTL_MAX_MS} (30 days)",
}
_SPARKS_OWN: Final = ("checkpointlocation", "queryname")
_KAFKA_NAMES: Final = {
    **dict.fromkeys(("subscribe", "subscribepattern", "assign", "topic", "path"), "queue"),
    **dict.fromkeys(("kafka.group.id", "groupidprefix"), "groupid"),
    "kafka.bootstrap.servers": "tcp",
    "startingoffsetsbytimestamp": "startingtimestamp",
    "endingoffsetsbytimestamp": "endingtimestamp",
}
_KAFKA_REMEDIES: Final = {
    **dict.fromkeys(("minoffsetspertrigger", "maxtriggerdelay"), "for larger batches, use trigger(processingTime=...)"),
}
_UNIX_SECONDS: Final = range(10**9, 10**10)
"""The years 2001 to 2286. As milliseconds they are in 1970, and would silently select every message or none."""


class ConnectorOptions(Struct, frozen=True, kw_only=True, rename="camel"):
    """The options of every read and write."""

    queue: str = ""
    realm: str | None = None
    peer: str | None = None
    socket: str | None = None
    data_dir: str | None = None
    tcp: str | None = None
    token: str | None = None
    fingerprint: str | None = None
    ca_file: str | None = None
    context: str | None = None
    retry_timeout_ms: _Milliseconds = 120_000
    fail_on_data_loss: bool = True
    mqtt_topics: bool = False

    def __post_init__(self) -> None:
        if not self.queue:
            raise ConfigError('the option queue is missing: add .option("queue", NAME)')
        try:
            check_name(self.queue)
        except ValueError as error:
            raise ConfigError(
                f"{error}. Name one queue; to read topics, capture them with `dep2p queue create --capture`"
            ) from None

    def __repr__(self) -> str:
        """Leave out the token."""
        return f"{type(self).__name__}(queue={self.queue!r})"


class WriteOptions(ConnectorOptions, frozen=True, kw_only=True):
    """The options of the sink. The last two have the names that Delta Lake's sink gives them."""

    checkpoint_location: str = ""
    topic: str = ""
    topic_column: str = ""
    retain: bool = False
    ttl_ms: Annotated[int, Meta(ge=1, le=_TTL_MAX_MS)] | None = None
    txn_app_id: str = ""
    txn_version: Annotated[int, Meta(ge=0, lt=2**32)] | None = None

    def __post_init__(self) -> None:
        targets = [each for each in (self.queue, self.topic, self.topic_column) if each]
        if self.queue or not targets:
            ConnectorOptions.__post_init__(self)
        for is_wrong, text in (
            (len(targets) > 1, "give only one of the options queue, topic and topicColumn"),
            (self.queue and self.retain, "the option retain is for topics: leave it out, or give topic for queue"),
            (self.queue and self.ttl_ms, "the option ttlMs is for topics: leave it out, and give the queue a ttl_s"),
            (self.queue and self.mqtt_topics, "the option mqttTopics is for topics: leave it out when writing a queue"),
            (not self.queue and (self.peer or self.txn_app_id), "the options peer and txnAppId need the option queue"),
            (bool(self.txn_app_id) != (self.txn_version is not None), "give both txnAppId and txnVersion, or neither"),
        ):
            if is_wrong:
                raise ConfigError(text)


class SourceOptions(ConnectorOptions, frozen=True, kw_only=True):
    """The options of every read."""

    starting_offsets: str | None = None
    starting_timestamp: _Milliseconds | None = None
    min_partitions: _Positive = 1
    include_headers: bool = False
    include_origin: bool = False

    @property
    def reads_what_remains(self) -> bool:
        """Whether it is no loss if retention removes the oldest messages during the read."""
        return False

    def start(self, default: int) -> "Boundary":
        """Return where the read starts. Raises ConfigError."""
        return _boundary("starting", self.queue, self.starting_offsets, self.starting_timestamp, default)


class BatchReadOptions(SourceOptions, frozen=True, kw_only=True):
    """The options of ``spark.read``."""

    ending_offsets: str | None = None
    ending_timestamp: _Milliseconds | None = None

    @property
    def reads_what_remains(self) -> bool:
        return self.start(EARLIEST) == EARLIEST

    def end(self) -> "Boundary":
        """Return where the read ends. Raises ConfigError."""
        return _boundary("ending", self.queue, self.ending_offsets, self.ending_timestamp, LATEST)


class StreamReadOptions(SourceOptions, frozen=True, kw_only=True):
    """The options of ``spark.readStream``."""

    max_offsets_per_trigger: _Positive | None = None
    group_id: str = ""
    group_timeout_ms: _Milliseconds = 0
    starting_position: str | None = None

    def __post_init__(self) -> None:
        ConnectorOptions.__post_init__(self)
        if self.group_timeout_ms and not self.group_id:
            raise ConfigError("the option groupTimeoutMs is for a named job: give groupId too")
        if not re.match(READER_NAME, self.group_id):
            raise ConfigError(f"the option groupId is {self.group_id!r:.80}: give up to 64 letters, digits, _, . or -")


Boundary = int | float | dict[int, int]
"""`EARLIEST` or `LATEST`, Unix seconds as a float, or an offset for each partition."""
_USES: Final[dict[type[ConnectorOptions], str]] = {
    WriteOptions: "a write",
    BatchReadOptions: "a batch read",
    StreamReadOptions: "a streaming read",
}


def parse_options[Options: ConnectorOptions](kind: type[Options], given: Mapping[str, object]) -> Options:
    """Check the options of one use. Raises ConfigError, which never shows a token."""
    fields = {each.encode_name.lower(): each for each in msgspec.structs.fields(kind)}
    values: dict[str, object] = {}
    for name, value in given.items():
        plain = _plain(name)
        if value is None or (plain in _SPARKS_OWN and plain not in fields):
            continue
        if (field := fields.get(plain)) is None:
            close = get_close_matches(_KAFKA_NAMES.get(plain, plain), fields, 1, 0.8)
            names = ", ".join(fields[each].encode_name for each in close or fields)
            remedy = _KAFKA_REMEDIES.get(plain, f"{'use' if close else 'its options are'} {names}")
            raise ConfigError(f"{_USES[kind]} has no option {name!r}: {remedy}")
        text = str(value)
        try:
            is_text = field.type in (str, str | None)
            values[field.encode_name] = text if is_text else msgspec.convert(text.strip(), field.type, strict=False)
        except msgspec.ValidationError:
            number = "milliseconds as a whole number" if "time" in plain else "a whole number above 0"
            wanted = "true or false" if field.type is bool else _RANGES.get(plain, number)
            raise ConfigError(f"the option {field.encode_name} is {text!r:.60}: give {wanted}") from None
    return msgspec.convert(values, kind)


def schema_options(given: Mapping[str, object]) -> SourceOptions:
    """Read the options that change the schema, which Spark asks for before it tells the use. Raises ConfigError."""
    wanted = {name: value for name, value in given.items() if _plain(name) in ("includeheaders", "includeorigin")}
    return parse_options(BatchReadOptions, {"queue": "any", **wanted})


def _plain(name: str) -> str:
    return name.lower().replace("_", "")


def _boundary(side: str, queue: str, offsets: str | None, time_ms: int | None, default: int) -> Boundary:
    if time_ms is not None and time_ms in _UNIX_SECONDS:
        raise ConfigError(f"the option {side}Timestamp is {time_ms}, which looks like seconds: give milliseconds")
    if offsets is None:
        return default if time_ms is None else time_ms / 1_000
    if time_ms is not None:
        raise ConfigError(f"the options {side}Offsets and {side}Timestamp contradict each other: give one of them")
    if named := {"earliest": EARLIEST, "latest": LATEST}.get(offsets.strip().lower()):
        return named
    try:
        return msgspec.json.decode(offsets, type=dict[str, dict[int, _Offset]])[queue]
    except msgspec.DecodeError, KeyError, RecursionError:
        raise ConfigError(
            f"the option {side}Offsets is {offsets!r:.80}: give earliest, latest, or an offset for each partition, "
            f'as JSON text like {{"{queue}": {{"0": 23}}}}'
        ) from None
