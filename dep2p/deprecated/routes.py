"""Routes, fields and metrics of queues under the names of release 0.1.0. The daemon logs the first use of each."""

from collections.abc import Mapping
from functools import cache
from typing import Any, Final, cast

_CHANNEL: Final = "/v1/queues/{queue}/channels/{channel}"
ROUTES: Final = {
    f"GET {_CHANNEL}/dead": f"GET {_CHANNEL}/dead-letters",
    f"POST {_CHANNEL}/dead/replay": f"POST {_CHANNEL}/dead-letters/replay",
    f"POST {_CHANNEL}/dead/remove": f"POST {_CHANNEL}/dead-letters/delete",
}
"""The successor of each old route, whose rights and types it has."""
MESSAGE_FIELDS: Final = {"data": "body", "defer_s": "delay_s"}
"""The successor of each old field of a new message."""
ANSWER_FIELDS: Final = {
    "body": "data",
    "off_partition": "elsewhere",
    "pending_deletions": "left",
    "shard": "share",
    "shards": "placed",
}
"""The old name of each field of an answer. Answers have both."""
METRICS: Final = {"dep2p_queue_distributed": "dep2p_queue_placed"}
"""The old name of each metric. A scrape has both."""


@cache
def log_once(old: str, successor: str) -> None:
    """Log that a client of the control API uses something deprecated."""
    import logging  # commands start without it

    logging.getLogger("dep2p.daemon.control").warning("%s is deprecated: use %s", old, successor)


def message_fields(given: Mapping[str, object]) -> Mapping[str, object]:
    """Rename the old fields of a new message. One that comes with its successor stays, and is refused as unknown."""
    if MESSAGE_FIELDS.keys().isdisjoint(given):
        return given
    fields = dict(given)
    for old, successor in MESSAGE_FIELDS.items():
        if old in fields and successor not in fields:
            log_once(f"the field {old} of a queue's message", successor)
            fields[successor] = fields.pop(old)
    return fields


def all_channels(given: Mapping[str, object]) -> Mapping[str, object]:
    """An empty object means all channels. Any field, even a null one, leaves the call to today's checks."""
    if not given:
        log_once("pause, resume or empty without a channel", '{"all_channels": true}')
    return given or {"all_channels": True}


def all_dead_letters(given: Mapping[str, object]) -> Mapping[str, object]:
    """On the old routes, an empty object means all dead letters."""
    return given or {"all": True}


def with_old_fields(answer: Mapping[str, object]) -> dict[str, object]:
    """Add the old names to an answer and to the rows of its lists. Other objects, such as headers, are the user's."""
    fields = dict(answer)
    for name, value in answer.items():
        if isinstance(value, list | tuple):
            rows = cast("list[Mapping[str, object] | str]", value)
            fields[name] = [with_old_fields(row) if isinstance(row, dict) else row for row in rows]
        if name in ANSWER_FIELDS:
            fields[ANSWER_FIELDS[name]] = fields[name]
    return fields


def describe_old_names(paths: dict[str, dict[str, Any]], schemas: dict[str, dict[str, Any]]) -> None:
    """Add the old names to an OpenAPI document, marked as deprecated."""

    def add(struct: str, old: str, successor: str) -> None:
        properties = schemas[struct]["properties"]
        properties[old] = {**properties[successor], "deprecated": True, "description": f"Use {successor}."}

    for struct in _ANSWERS:
        for name in sorted(ANSWER_FIELDS.keys() & schemas[struct]["properties"].keys()):
            add(struct, ANSWER_FIELDS[name], name)
    for old, successor in MESSAGE_FIELDS.items():
        add("NewQueueMessage", old, successor)
        schemas["NewQueueMessage"]["properties"][old].pop("default", None)  # a generated client would send both names
    schemas["NewQueueMessage"] |= {"required": [], **_BODY_OR_DATA}
    add("DeadLetterPage", "dead", "dead_letters")
    schemas["DeadLetterPage"]["properties"]["dead"]["description"] = "Only in answers of the deprecated route."
    query = paths["/v1/queues/{queue}/messages"]["post"]["parameters"]
    query += [each | {"name": "defer_s", "deprecated": True} for each in query if each["name"] == "delay_s"]
    for old, successor in ROUTES.items():
        method, path = old.split(" ")
        paths[path][method.lower()] |= {"deprecated": True, "description": f"Use {successor}."}


_BODY_OR_DATA: Final = {
    "if": {"required": ["data"]},
    "then": {"not": {"required": ["body"]}},
    "else": {"required": ["body"]},
}
"""Generators take a `oneOf` for a union of types, and then lose the fields."""
_ANSWERS: Final = (
    "DeadLetterInfo",
    "DeliveredMessage",
    "MessageInfo",
    "PartitionInfo",
    "PendingDeletion",
    "PublishedMessage",
    "QueueDeleted",
    "QueueInfo",
    "ReceivedMessage",
    "ShardInfo",
)
