"""The headers that say how a retained MQTT message reaches each site (docs/spec/mqtt.md). Keepers read them too."""

from collections.abc import Sequence
from typing import Final
from zlib import crc32

from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.types import PeerId

_TAGGED_SITES_MAX: Final = 64
_AND_OTHERS: Final = bytes(4)


def tag_of(peer: PeerId) -> bytes:
    """Return the bytes that stand for a site."""
    return crc32(peer.encode()).to_bytes(4)


def site_tags(author: PeerId, sites: Sequence[PeerId], *, is_open: bool) -> bytes:
    """Return the header that lists the sites whose logs bring a message; nothing if they are too many.

    ``is_open``: the author is out of touch, so the message also goes to the sites that it learns of later.
    """
    if len(sites) > _TAGGED_SITES_MAX:
        return b""
    return b"".join(map(tag_of, [author, *sites])) + (_AND_OTHERS if is_open else b"")


def _tags(headers: MessageHeaders, key: OwnHeader) -> bytes:
    tags = headers.own.get(key)
    return tags if isinstance(tags, bytes) else b""


def lists_sites(headers: MessageHeaders, author: PeerId) -> bool:
    """Whether the author has listed the sites itself. A program may forward a message with all its headers."""
    tags = _tags(headers, OwnHeader.MQTT_SITES)
    return bool(tags) and tags.startswith(tag_of(author))


def is_not_logged_for(headers: MessageHeaders, author: PeerId | None, site: PeerId) -> bool:
    """Whether the author says that its log will never bring this message to a site's clients."""
    if author is None or not lists_sites(headers, author):
        return False
    tags = _tags(headers, OwnHeader.MQTT_SITES)
    return tag_of(site) not in tags and not tags.endswith(_AND_OTHERS)


def takes_value_from_record(headers: MessageHeaders, site: PeerId) -> bool:
    """Whether a site is sure to store a retained message from the log, so that no keeper need send it too."""
    return tag_of(site) in _tags(headers, OwnHeader.MQTT_SITES) and not is_in_update(headers, site)


def is_in_update(headers: MessageHeaders, site: PeerId) -> bool:
    """Whether a site's clients get this message in an update, so that they must not get it from the log too."""
    tags = _tags(headers, OwnHeader.MQTT_UPDATED)
    return bool(tags) and tag_of(site) in tags


def lost_site_tag(headers: MessageHeaders) -> bytes:
    """Return the tag of the lost site in whose place this will was published, or nothing."""
    return _tags(headers, OwnHeader.MQTT_LOST_SITE)


def is_in_place_of(headers: MessageHeaders, site: PeerId) -> bool:
    """Whether another site has published this will, because it had lost ``site``."""
    return lost_site_tag(headers) == tag_of(site)
