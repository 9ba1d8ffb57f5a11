"""Lists the retained values and the shared folders of a realm. It reads them once, and subscribes to nothing."""

from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec

from dep2p.base.encoding.bodies import CONTENT_TYPE
from dep2p.base.topic_patterns import includes
from dep2p.calls.state.access import FOLDERS
from dep2p.calls.state.folders.status import status_in
from dep2p.calls.topics import ReaderOptions
from dep2p.control.values import ListedFolder, ListedFollower, ListedValue, ValueListing
from dep2p.daemon.api.context import Control
from dep2p.errors import InvalidBodyError, NotInRealmError
from dep2p.gossipsub.headers import OwnHeader
from dep2p.protocols.mqtt.topics import mqtt_name
from dep2p.topic_types import BUFFER_BYTES, BUFFER_ITEMS, RETAINED_ONLY, CaughtUp, TopicMessage

VALUES_MAX: Final = 10_000
_VALUE_BYTES: Final = 256
_READING: Final = ReaderOptions(BUFFER_ITEMS, BUFFER_BYTES, "pause", None)


async def list_values(control: Control, realm: str | None, pattern: str) -> ValueListing:
    """Read the values of a topic or pattern. Raises ``ValueError``, AccessDeniedError, PeerNotFoundError."""
    values: dict[str, ListedValue | None] = {}
    of_folders: dict[str, TopicMessage] = {}
    has_folders, read_bytes, unreadable = includes(pattern, f"{FOLDERS}.>"), 0, 0
    async with control.node.services(realm).retained.subscribe(pattern, _READING, RETAINED_ONLY) as items:
        async for item in items:
            if isinstance(item, CaughtUp):
                return ValueListing(
                    pattern=pattern,
                    values=tuple(sorted(filter(None, values.values()), key=attrgetter("topic"))),
                    total=len(values),
                    read_bytes=read_bytes,
                    unreadable=unreadable,
                    is_confirmed=item.is_confirmed,
                    folders=_folders([of_folders[topic] for topic in sorted(of_folders)]),
                )
            if not isinstance(item, TopicMessage):
                unreadable += item.count
                continue
            read_bytes += len(item.body)
            if not item.body:
                values.pop(item.topic, None)
                of_folders.pop(item.topic, None)
            elif has_folders and item.topic.startswith(f"{FOLDERS}."):
                of_folders[item.topic] = item
            else:
                is_listed = len(values) < VALUES_MAX or values.get(item.topic) is not None
                values[item.topic] = _listed(item, has_mqtt=control.mqtt is not None) if is_listed else None
    raise NotInRealmError("this node left the realm while it read the retained values")


def _listed(message: TopicMessage, *, has_mqtt: bool) -> ListedValue:
    life_ms, content_type = message.headers.own.get(OwnHeader.EXPIRY_MS), message.headers.get(CONTENT_TYPE)
    return ListedValue(
        topic=message.topic,
        mqtt_name=mqtt_name(message.topic) if has_mqtt else "",
        sender=message.sender,
        written_s=message.published_at_s,
        expires_s=message.received_at_s + life_ms / 1_000 if type(life_ms) is int else None,
        size_bytes=len(message.body),
        data=message.body[:_VALUE_BYTES],
        content_type=content_type if isinstance(content_type, str) else "",
    )


def _folders(messages: list[TopicMessage]) -> tuple[ListedFolder, ...]:
    folders: list[ListedFolder] = []
    for name, group in groupby(messages, lambda each: each.topic.split(".")[1]):
        prefix, found = f"{FOLDERS}.{name}.", list(group)
        try:
            status = status_in(prefix, found, is_current=True)
        except InvalidBodyError:  # a program has written something else to the version's topic
            status = status_in(prefix, [each for each in found if each.topic != f"{prefix}version"], is_current=True)
        followers = msgspec.convert(status.followers, tuple[ListedFollower, ...], from_attributes=True)
        folders.append(ListedFolder(name=name, version=status.version, followers=followers))
    return tuple(folders)
