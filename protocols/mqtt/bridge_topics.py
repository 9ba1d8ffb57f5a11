"""The topics of a bridge on its two sides, and the messages that the other broker sends back."""

from collections import Counter, OrderedDict
from collections.abc import Iterable
from functools import lru_cache
from itertools import zip_longest
from typing import Final

from msgspec import Struct

_ECHO_WAIT_S: Final = 30.0
_ECHOES_MAX: Final = 65_536


class BridgeRule(Struct, frozen=True):
    """Topics that cross in one direction, and change their prefix."""

    filter: str
    """With the old prefix."""
    old_prefix: str
    new_prefix: str
    qos: int = 1

    def matches(self, topic: bytes) -> bool:
        """Whether it applies to a topic."""
        wanted, levels = self.filter.encode().split(b"/"), topic.split(b"/")
        if topic.startswith(b"$") and wanted[0] in (b"+", b"#"):
            return False
        if wanted[-1] == b"#":
            del wanted[-1], levels[len(wanted) :]
        return len(wanted) == len(levels) and all(one in (b"+", two) for one, two in zip(wanted, levels, strict=True))


@lru_cache(maxsize=4_096)
def crossed_topic(rules: tuple[BridgeRule, ...], topic: bytes) -> bytes:
    """Return a topic as the other side has it; nothing if no rule applies.

    >>> crossed_topic((BridgeRule("cloud/+/#", "cloud/", "farm/"),), b"cloud/temp")
    b'farm/temp'
    """
    for rule in rules:
        if rule.matches(topic):
            return rule.new_prefix.encode() + topic.removeprefix(rule.old_prefix.encode())
    return b""


def highest_qos(rules: Iterable[BridgeRule]) -> dict[str, int]:
    """Return the subscriptions that the rules need."""
    found: dict[str, int] = {}
    for rule in rules:
        found[rule.filter] = max(rule.qos, found.get(rule.filter, 0))
    return found


def is_two_way(text: str, sent: Iterable[BridgeRule]) -> bool:
    """Whether a filter at the other broker matches topics that the bridge sends there."""
    wanted = text.split("/")
    for rule in sent:
        levels = (rule.new_prefix + rule.filter.removeprefix(rule.old_prefix)).split("/")
        for pair in zip_longest(wanted, levels):
            if "#" in pair:
                return True
            if None in pair or ("+" not in pair and pair[0] != pair[1]):
                break
        else:
            return True
    return False


class ExpectedEchoes:
    """The digests of messages that a broker of MQTT 3 is bound to send back.

    Each hides one incoming message. If that was another client's equal message, the echo passes in its place.
    """

    def __init__(self) -> None:
        self._counts: Counter[bytes] = Counter()
        self._sent_at: OrderedDict[bytes, float] = OrderedDict()

    def add(self, digest: bytes, now: float) -> None:
        """Expect one more."""
        self._expire(now)
        self._counts[digest] += 1
        self._sent_at[digest] = now
        self._sent_at.move_to_end(digest)

    def take(self, digest: bytes, now: float) -> bool:
        """Return whether one was expected, and expect one fewer."""
        self._expire(now)
        if is_expected := self._counts[digest] > 0:
            self._counts[digest] -= 1
        return is_expected

    def _expire(self, now: float) -> None:
        while len(self._sent_at) > _ECHOES_MAX or next(iter(self._sent_at.values()), now) < now - _ECHO_WAIT_S:
            del self._counts[self._sent_at.popitem(last=False)[0]]
