"""Sealed payloads: only the members of an audience open them (docs/spec/rights.md). Pure."""

import hmac
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from dep2p.base.arguments import plain_text
from dep2p.errors import SealedContentError
from dep2p.protocols.rights.right_set import OWN_NAME, RightKind, RightSet
from dep2p.protocols.rights.roles import AUDIENCES, Role
from dep2p.protocols.rights.seal_mark import MARK, MARK_BYTES
from dep2p.types import Rng

_KEY_ID_AT: Final = MARK_BYTES + 1
_SALT_AT: Final = _KEY_ID_AT + 16
_NONCE_AT: Final = _SALT_AT + 16
_NONCE_BYTES: Final = 12
_TEXT_AT: Final = _NONCE_AT + _NONCE_BYTES
SEAL_BYTES: Final = _TEXT_AT + 16
"""Bytes that sealing adds to a payload."""

_LABEL: Final = b"dep2p sealed content"
_PUBLISH: Final = RightKind.PUBLISH
_KEPT_MAX: Final = 1_024

SealedKind = Literal["topic", "message", "queue"]


@dataclass(frozen=True, slots=True, kw_only=True)
class SealedNames:
    """The names whose payloads a node seals when it sends: ``SealedNames(topics=["hr.>"], queues=["pay=admin"])``.

    Each rule is ``PATTERN`` or ``PATTERN=ROLE``, with the patterns of subscriptions. The role is ``reader`` (the
    default), ``member`` or ``admin``: that role and those above it can open the payload. Where several rules match, the
    narrowest audience applies. Receivers need no rule. Raises ``ValueError`` for a malformed rule.
    """

    topics: Sequence[str] = ()
    """Topics of realms."""
    messages: Sequence[str] = ()
    """Names of reliable messages."""
    queues: Sequence[str] = ()
    """Queues of realms. A broker with such a rule also refuses payloads that are not sealed."""

    def __post_init__(self) -> None:
        for rules in (self.topics, self.messages, self.queues):
            _parse_rules(rules)


def _parse_rules(rules: Sequence[str]) -> list[tuple[Role, RightSet]]:
    """Return each audience with its names, the narrowest first. A set of rights serves as the set of patterns."""
    if isinstance(rules, str):
        raise ValueError(f"the sealing rules must be a list: write [{rules[:80]!r}]")
    found: list[tuple[Role, RightSet]] = []
    for rule in rules:
        pattern, _, word = rule.rpartition("=") if "=" in rule else (rule, "", Role.READER)
        try:
            if word not in AUDIENCES or "," in pattern or pattern.split() != [pattern]:
                raise ValueError
            # A pattern that was copied from a right must not leave its topics unsealed.
            pattern = ".".join("*" if OWN_NAME in token else token for token in pattern.split("."))
            found.append((Role(word), RightSet.parse(f"{_PUBLISH}:{pattern}")))
        except ValueError:
            raise ValueError(
                f"{rule[:80]!r} is not a sealing rule: write a name or a pattern such as hr.* or hr.>, optionally "
                "followed by =reader, =member or =admin"
            ) from None
    return sorted(found, key=lambda each: -AUDIENCES.index(each[0]))


class AudienceKey(Protocol):
    """The key of one audience in one epoch: an id of 16 bytes and a secret of 32."""

    @property
    def id(self) -> bytes: ...
    @property
    def secret(self) -> bytes: ...


class AudienceKeys(Protocol):
    """The part of a realm that holds the keys. It returns None for a key that this node does not have."""

    def is_in_audience(self, role: Role, /) -> bool:
        """Whether this node's role gets the keys of that audience, or may get them."""
        ...

    def sealing_key(self, role: Role, /) -> AudienceKey | None: ...
    def opening_key(self, key_id: bytes, role: Role, /) -> AudienceKey | None: ...


@dataclass(slots=True)
class _SendingKey:
    key_id: bytes
    head: bytes
    cipher: ChaCha20Poly1305
    sealed_count: int = 0
    is_in_doubt: bool = False


class Sealer:
    """Seals and opens the payloads of one realm."""

    def __init__(self, names: SealedNames, keys: AudienceKeys, rng: Rng) -> None:
        self._rules: dict[SealedKind, list[tuple[Role, RightSet]]] = {
            "topic": _parse_rules(names.topics),
            "message": _parse_rules(names.messages),
            "queue": _parse_rules(names.queues),
        }
        self.has_rules: bool = any(self._rules.values())
        self._keys = keys
        self._rng = rng
        self._sending: dict[Role, _SendingKey] = {}
        self._opening: dict[bytes, ChaCha20Poly1305] = {}
        self._last_sent: tuple[str, str, Role | None, bytes] = ("", "", None, b"")
        """Kind, name, audience and associated data: a burst repeats them."""

    def audience_of(self, kind: SealedKind, name: str) -> Role | None:
        """Return the audience for which this node seals that name; None when no rule matches."""
        for audience, names in self._rules[kind]:
            if names.allows(_PUBLISH, name):
                return audience
        return None

    def outgoing(self, kind: SealedKind, name: str, payload: bytes) -> bytes:
        """Return a payload as it leaves this node. Raises SealedContentError when a rule needs a key that is missing.

        An app's bytes that begin with the mark are sealed without a rule, so that they arrive as they are. A node
        of no audience passes them on: so a queue host can put back the messages that it has exported.
        """
        last_kind, last_name, audience, associated = self._last_sent
        if name != last_name or kind != last_kind:
            audience, associated = self.audience_of(kind, name), b""
        if payload[:MARK_BYTES] == MARK:
            if kind == "queue" and not self._keys.is_in_audience(Role.READER):
                return payload
            audience = audience or Role.READER
        elif audience is None:
            return payload
        sending = self._sending.get(audience)
        if sending is None or sending.is_in_doubt:
            sending = self._sending[audience] = self._present_key(audience, sending)
        if not associated:
            associated = f"{kind}:{plain_text(name)}".encode()
            self._last_sent = (kind, name, self.audience_of(kind, name), associated)
        nonce = sending.sealed_count.to_bytes(_NONCE_BYTES, "big")
        sending.sealed_count += 1
        return sending.head + nonce + sending.cipher.encrypt(nonce, payload, associated)

    def _present_key(self, audience: Role, before: _SendingKey | None) -> _SendingKey:
        key = self._keys.sealing_key(audience)
        if key is None:
            raise SealedContentError(f"this node has no current key to seal for the role {audience}: nothing was sent")
        if before is not None and before.key_id == key.id:
            before.is_in_doubt = False
            return before
        # Many nodes share the epoch's key. The salt gives each a key of its own, so a counter is a safe nonce.
        head = MARK + bytes([AUDIENCES.index(audience)]) + key.id + self._rng.randbytes(_NONCE_AT - _SALT_AT)
        return _SendingKey(key.id, head, _cipher(key, head))

    def keys_changed(self) -> None:
        """Ask for the present key before the next payload is sealed."""
        for sending in self._sending.values():
            sending.is_in_doubt = True

    def open(self, kind: SealedKind, name: str, sealed: bytes) -> bytes:
        """Return the payload inside a sealed one. Raises SealedContentError."""
        return self.open_all(kind, name, (sealed,))[0]

    def open_all(self, kind: SealedKind, name: str, payloads: Sequence[bytes]) -> list[bytes]:
        """Return the payloads inside sealed ones of one name. Raises SealedContentError."""
        associated = f"{kind}:{plain_text(name)}".encode()
        opened: list[bytes] = []
        head, cipher = b"", None
        try:
            for sealed in payloads:
                if cipher is None or sealed[:_NONCE_AT] != head or len(sealed) < SEAL_BYTES:
                    if not _has_valid_form(sealed):
                        raise InvalidTag
                    head = sealed[:_NONCE_AT]
                    cipher = self._opening.get(head) or self._learn(head)
                opened.append(cipher.decrypt(sealed[_NONCE_AT:_TEXT_AT], sealed[_TEXT_AT:], associated))
            return opened
        except InvalidTag:
            if f"{name}" != name:  # before 0.12.0, a Node sealed for "Class.MEMBER" of a str enum
                if len(payloads) == 1:
                    return self.open_all(kind, f"{name}", payloads)
                return [self.open(kind, name, each) for each in payloads]
            raise SealedContentError(f"the sealed payload is damaged, or is of another {kind}") from None

    def _learn(self, head: bytes) -> ChaCha20Poly1305:
        key = self._key_of(head)
        if key is None:
            audience = AUDIENCES[head[MARK_BYTES]]
            raise SealedContentError(f"the payload is sealed for the role {audience}, with a key that this node lacks")
        if len(self._opening) >= _KEPT_MAX:
            del self._opening[next(iter(self._opening))]
        cipher = self._opening[head] = _cipher(key, head)
        return cipher

    def _key_of(self, sealed: bytes) -> AudienceKey | None:
        return self._keys.opening_key(sealed[_KEY_ID_AT:_SALT_AT], AUDIENCES[sealed[MARK_BYTES]])

    def lacks_key(self, sealed: bytes) -> bool:
        """Return whether a sealed payload names a key that this node does not have. Another node may open it."""
        return _has_valid_form(sealed) and self._key_of(sealed) is None

    def awaits_key(self, sealed: bytes) -> bool:
        """Return whether the key may be on its way: this node is in the audience, and the sender an epoch ahead."""
        return self.lacks_key(sealed) and self._keys.is_in_audience(AUDIENCES[sealed[MARK_BYTES]])


def _has_valid_form(sealed: bytes) -> bool:
    return len(sealed) >= SEAL_BYTES and sealed[MARK_BYTES] < len(AUDIENCES)


def _cipher(key: AudienceKey, head: bytes) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(hmac.digest(key.secret, _LABEL + head, "sha256"))
