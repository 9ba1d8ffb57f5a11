"""Hints for wildcards that match nothing: those of MQTT, globs, and patterns where only a name is allowed.

Such a name is valid, so it is no error.
"""

import re
from collections.abc import Iterable

from dep2p.base.mistake_warnings import warn_once
from dep2p.base.topic_patterns import has_wildcard
lazy from dep2p.protocols.mqtt.topics import native_filter


def pattern_of_filter(text: str) -> str | None:
    """Return the pattern for a text with MQTT's wildcards, between slashes or dots; None for any other text."""
    levels = text.split("/" if "/" in text else ".")
    return native_filter("/".join(levels)) if "+" in levels or levels[-1] == "#" else None


def mqtt_filter_hint(topic: str) -> str | None:
    """Return advice for a pattern that is written like an MQTT filter or a glob.

    Unless the user's topics have dots in the right places, no pattern selects them, so the advice renames them too.
    """
    if pattern := pattern_of_filter(topic):
        cause = f"MQTT's wildcards + and # are ordinary characters in {topic!r}"
        if "/" not in topic:
            return f"{cause}; for a pattern, write {pattern!r}"
        return (
            f"{cause}, and only dots separate levels. Publish to names like {_example(pattern)!r} (the slashes of "
            f"devices become dots by themselves), and write {pattern!r}"
        )
    if topic.endswith(("/>", ":>")) or any("*" in token and token != "*" for token in topic.split(".")):
        pattern = _pattern_of_glob(topic)
        return (
            f"{topic!r} has a wildcard that is taken literally, because it does not stand alone between dots. "
            f"Publish to names like {_example(pattern)!r}, and write {pattern!r}"
        )
    return None


def _pattern_of_glob(glob: str) -> str:
    tokens = ["*" if "*" in each else each for each in re.findall(r"\*+|[^*./:]+", glob)]
    if tokens[-1] == "*":  # the star of a glob also matches separators
        tokens[-1] = ">"
    return ".".join(tokens)


def _example(pattern: str) -> str:
    return ".".join("x" if token in ("*", ">") else token for token in pattern.split("."))


def warn_of_mqtt_filter(topic: object) -> None:
    """Log the hint for a topic or pattern that needs one."""
    if isinstance(topic, str) and (hint := mqtt_filter_hint(topic)):
        warn_once(hint, __name__)


def warn_of_filters_in_rights(rights: Iterable[str]) -> None:
    """Log the hint for each right whose pattern needs one."""
    for right in " ".join(rights).replace(",", " ").split():
        warn_of_mqtt_filter(right.partition(":")[2])


def warn_of_pattern_as_name(name: object) -> None:
    """Warn if the name of a request, notification, stream or session is written like a pattern."""
    if isinstance(name, str) and (has_wildcard(name) or mqtt_filter_hint(name)):
        warn_once(
            f"{name!r} receives only what is sent to exactly that name, because only topics have wildcards: handle "
            "each name separately, or publish to topics and subscribe to a pattern"
        )
