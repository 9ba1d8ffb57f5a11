"""The mapping between MQTT topics and native names (docs/reference/mqtt.md).

``/`` and ``.`` change places. What only one side allows is percent-escaped on the other: the levels ``*`` and ``>`` in
native names, and ``+``, ``#`` and NUL in MQTT topics. Text that looks like such an escape gains a ``25`` in the same
direction, and loses it on the way back, so the mapping is one to one.
"""

import re
from typing import Final

from msgspec import Struct

from dep2p.protocols.mqtt.fields import checked_text
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode, malformed, violation

NAME_BYTES_MAX: Final = 1_024
SHARE_PREFIX: Final = "$share/"

_SWAP: Final = str.maketrans("/.", "./")
_LEVEL: Final = re.compile(r"(?<![^.])(?:[*>]|%(?:25)*(?:2A|3E))(?![^.])")
_CHARACTER: Final = re.compile(r"[+#\x00]|%(?:25)*(?:2B|23|00)")


def _escape(found: re.Match[str]) -> str:
    return f"%{ord(found[0][0]):02X}{found[0][1:]}"


def _unescape(found: re.Match[str]) -> str:
    text = found[0]
    return chr(int(text[1:3], 16)) + text[3:] if text[0] == "%" else text


def native_name(topic: str) -> str:
    """Return the native name of an MQTT topic.

    >>> native_name("spBv1.0/living room/*")
    'spBv1/0.living room.%2A'
    """
    return _CHARACTER.sub(_unescape, _LEVEL.sub(_escape, topic.translate(_SWAP)))


def mqtt_name(name: str) -> str:
    """Return the MQTT topic of a native name.

    >>> mqtt_name("languages.c++")
    'languages/c%2B%2B'
    """
    return _LEVEL.sub(_unescape, _CHARACTER.sub(_escape, name)).translate(_SWAP)


def native_filter(text: str) -> str:
    """Return the native pattern or name of an MQTT filter."""
    return ".".join({"+": "*", "#": ">"}.get(level) or native_name(level) for level in text.split("/"))


def mqtt_filter(name: str) -> str:
    """Return the MQTT filter of a native pattern or name.

    >>> mqtt_filter("v1/0.*.%2A.>")
    'v1.0/+/*/#'
    """
    return "/".join({"*": "+", ">": "#"}.get(level) or mqtt_name(level) for level in name.split("."))


def checked_name(topic: bytes) -> str:
    """Return the native name of a topic that a client publishes to. Raises MqttError."""
    text = checked_text(topic)
    if not text or "+" in text or "#" in text:
        raise violation("a topic is empty or contains a wildcard")
    return _within_limit(native_name(text), ReasonCode.TOPIC_INVALID)


def _within_limit(name: str, reason: ReasonCode) -> str:
    if len(name.encode()) > NAME_BYTES_MAX:
        raise MqttError(reason, f"a topic or filter has more than {NAME_BYTES_MAX} bytes")
    return name


def is_local(name: str) -> bool:
    """Whether a native name or pattern is under ``$SYS``, whose messages stay on their daemon."""
    return name.partition(".")[0] == "$SYS"


class TopicFilter(Struct, frozen=True):
    """A filter in native terms."""

    names: tuple[str, ...]
    """Its pattern or name. ``a/#`` also matches its parent, so it has two: ``a.>`` and ``a``."""
    is_shared: bool


def is_hidden(pattern: str, name: str) -> bool:
    """Whether MQTT excludes a name that a native pattern matches: a leading wildcard skips names with ``$``."""
    return name[0] == "$" and pattern[0] != "$"


def parse_filter(text: str) -> TopicFilter:
    """Check a filter, which may start with ``$share/NAME/``. Raises MqttError."""
    if is_shared := text.startswith(SHARE_PREFIX):
        group, _, text = _within_limit(text, ReasonCode.FILTER_INVALID).removeprefix(SHARE_PREFIX).partition("/")
        if not group or "+" in group or "#" in group:
            raise malformed("the name of a shared subscription is empty or contains a wildcard")
    levels = text.split("/")
    if not text or "#" in levels[:-1] or any(len(each) > 1 and ("+" in each or "#" in each) for each in levels):
        raise malformed("a filter is empty, or has a wildcard in the wrong place")
    name = _within_limit(native_filter(text), ReasonCode.FILTER_INVALID)
    return TopicFilter((name, name[:-2]) if levels[-1] == "#" and name[:-2] else (name,), is_shared)
