"""Mosquitto's ACL file, as the rights of a client."""

import re
from typing import Final

from msgspec import Struct

from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.topics import is_hidden, is_local, parse_filter
from dep2p.protocols.rights.right_set import EVERY_NAME, RightKind, RightSet, includes, overlap

_KINDS: Final[dict[str, tuple[RightKind, ...]]] = {
    "read": (RightKind.SUBSCRIBE,),
    "write": (RightKind.PUBLISH,),
    "readwrite": (RightKind.SUBSCRIBE, RightKind.PUBLISH),
    "deny": (),
}
_PLACEHOLDER: Final = re.compile("%[uc]")
_BLANKS: Final = re.compile(r"[ \t]+")
_BRIDGE_STATE: Final = ["$SYS", "broker", "connection", "*", "state"]


class AclRule(Struct, frozen=True):
    """Grants ``kinds`` on an MQTT filter. Without kinds, it denies everything there."""

    kinds: tuple[RightKind, ...]
    text: str


class AclRights(RightSet):
    """Rights in which the first matching rule decides. They have no wire form, and are never stored.

    Devices that come from Mosquitto expect no refusal of a filter, a will, or a publish in MQTT 3. With these rights,
    the broker accepts those, and withholds the messages.
    """

    __slots__ = ("_rules",)

    def __init__(self, rules: list[AclRule]) -> None:
        """Raises MqttError if a filter is not valid."""
        super().__init__()
        self._rules = [(rule.kinds, name) for rule in rules for name in parse_filter(rule.text).names]

    def under(self, prefix: SitePrefix) -> "AclRights":
        """Return the same rules for the topics of a site that has a prefix."""
        moved = AclRights([])
        moved._rules = [(kinds, prefix.name(name)) for kinds, name in self._rules]
        return moved

    def allows(self, kind: RightKind, name: str = EVERY_NAME) -> bool:
        """Return whether the operation is allowed on a native name, or on all names of a pattern."""
        tokens = name.split(".")
        if kind is RightKind.PUBLISH and is_local(name) and not includes(_BRIDGE_STATE, tokens):
            return False
        for kinds, pattern in self._rules:
            if is_hidden(pattern, name):
                continue
            if not kinds and not is_hidden(name, pattern) and overlap(pattern.split("."), tokens):
                return False
            if kind in kinds and includes(pattern.split("."), tokens):
                return True
        return False

    def within(self, kind: RightKind, pattern: str) -> list[str]:
        """Return the parts of a pattern that a rule grants. They may contain denied names, so ask `allows` for each."""
        parts = (overlap(each.split("."), pattern.split(".")) for kinds, each in self._rules if kind in kinds)
        return [".".join(part) for part in parts if part]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AclRights) and self._rules == other._rules

    def __hash__(self) -> int:
        return hash(tuple(self._rules))


class AclFile:
    """The rules of each user, and the patterns for all. The anonymous user has the empty name."""

    def __init__(self, text: str) -> None:
        """Raises ``ValueError``, which names the line."""
        self._topics: dict[str, list[AclRule]] = {}
        self._patterns: list[AclRule] = []
        user = ""
        for number, line in enumerate(text.split("\n"), 1):
            word, rest = first_word(line)
            if not word or word.startswith("#"):
                continue
            if word not in ("user", "topic", "pattern") or not rest:
                raise ValueError(f"line {number}: write user NAME, topic [ACCESS] FILTER or pattern [ACCESS] FILTER")
            if word == "user":
                user = rest
                continue
            rule = _rule(rest, number)
            rules = self._patterns if word == "pattern" else self._topics.setdefault(user, [])
            rules.insert(len(rules) if rule.kinds else 0, rule)

    def rights(self, user: str, client_id: str, *, owns_id: bool = True) -> AclRights:
        """Return a client's rights. As in Mosquitto, its user's own rules come before all patterns.

        Unless it owns its id, patterns with %c only deny.
        """
        own = self._topics.get(user, [])
        if any(wildcard in user + client_id for wildcard in "+#"):
            return AclRights(own)
        names, filled = {"%u": user, "%c": client_id}, list[AclRule]()
        for rule in self._patterns:
            if rule.kinds and "%c" in rule.text and not owns_id:
                continue
            used = [names[each] for each in _PLACEHOLDER.findall(rule.text)]
            text = _PLACEHOLDER.sub(lambda found: names[found[0]], rule.text)
            reaches_others = any("/" in each for each in used) or is_hidden(rule.text, text or "/")
            if all(used) and not (rule.kinds and reaches_others):
                filled.append(AclRule(rule.kinds, text))
        try:
            return AclRights(own + filled)
        except MqttError:  # a name has made a filter too long; without that rule, others could grant too much
            return AclRights(own)


def first_word(line: str) -> tuple[str, str]:
    """Split a line of one of Mosquitto's files into its first word and the rest."""
    word, *rest = _BLANKS.split(line.strip(" \t"), maxsplit=1)
    return word, "".join(rest)


def _rule(words: str, number: int) -> AclRule:
    access, text = first_word(words)
    if not text:
        access, text = "readwrite", access
    if access not in _KINDS:
        raise ValueError(f"line {number}: the access must be read, write, readwrite or deny")
    try:
        is_shared = parse_filter(text).is_shared
    except MqttError as error:
        raise ValueError(f"line {number}: {error}") from None
    if is_shared:
        raise ValueError(f"line {number}: rules apply to topics, so remove the line or its $share/NAME/")
    return AclRule(_KINDS[access], text)
