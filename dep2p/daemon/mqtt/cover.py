"""Chooses the few native subscriptions that cover any number of MQTT filters."""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from dep2p.base.topic_patterns import TOKENS_MAX, has_wildcard, includes
from dep2p.protocols.mqtt.topics import NAME_BYTES_MAX, is_local
from dep2p.protocols.rights.right_set import RightKind, RightSet

_PATTERNS_MAX: Final = 12
_NAMES_MAX: Final = 128
"""These leave most of a node's 32 patterns and 1,024 topics to native programs."""
_LISTED_MAX: Final = 1_024
_LISTED_BYTES_MAX: Final = 65_536


def listed(names: Collection[str]) -> list[str]:
    """Return the names for an update. Beyond its room, the most numerous siblings become one pattern.

    >>> listed([f"devices.{number}.set" for number in range(2_000)] + ["camera.door.event"])
    ['camera.door.event', 'devices.>']
    """
    found = set(names)
    while len(found) > _LISTED_MAX or len("".join(found).encode()) > _LISTED_BYTES_MAX:
        sizes = Counter(
            _cut(name, depth) for name in sorted(found) for depth in range(min(TOKENS_MAX, name.count(".") + 1))
        )
        wide = max(
            sizes, key=lambda each: (each.count(".") if 16 * sizes[each] > max(16, len(found)) else -1, sizes[each])
        )
        found = {name for name in found if not includes(wide, name)} | {wide}
    return sorted(found)


def is_covered(name: str, cover: Collection[str]) -> bool:
    """Whether one of the subscriptions gets all messages of a name or pattern."""
    return name in cover or any(includes(each, name) for each in cover if has_wildcard(each))


def covering(names: Collection[str], rights: RightSet) -> list[str]:
    """Return the narrowest subscriptions within a node's rights, cutting names short as far as the limits demand.

    >>> covering([f"devices.{number}.set" for number in range(500)] + ["alarm"], RightSet(["subscribe"]))
    ['devices.>', 'alarm']
    """
    deepest = min(TOKENS_MAX - 1, max((name.count(".") + 1 for name in names), default=1))
    for depth in range(deepest, 0, -1):
        if (found := _fitting((_cut(name, depth) for name in names if not is_local(name)), rights)) is not None:
            return found
    return rights.within(RightKind.SUBSCRIBE, ">")


def _cut(name: str, depth: int) -> str:
    tokens = name.split(".", depth)
    cut = name if len(tokens) <= depth else ".".join([*tokens[:depth], ">"])
    return cut if len(cut.encode()) <= NAME_BYTES_MAX else _cut(name, depth - 1)


def _fitting(names: Iterable[str], rights: RightSet) -> list[str] | None:
    patterns: list[str] = []
    plain: dict[str, None] = {}
    for wanted in names:
        for name in () if wanted in plain or wanted in patterns else rights.within(RightKind.SUBSCRIBE, wanted):
            if is_covered(name, patterns):
                continue
            if has_wildcard(name):
                patterns = [*(each for each in patterns if not includes(name, each)), name]
                plain = {each: None for each in plain if not includes(name, each)}
            else:
                plain[name] = None
        if len(patterns) > _PATTERNS_MAX or len(plain) > _NAMES_MAX:
            return None
    return [*patterns, *plain]
