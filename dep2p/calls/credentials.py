"""A realm's secret as people handle it: files, passphrases and invites (docs/spec/realm.md §2, §7)."""

import base64
import binascii
import glob
import hashlib
import json
import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self

from dep2p.base.encoding.decoded import are_texts, is_array, is_map
from dep2p.base.files.bounded_files import FileTooLargeError, read_bytes
from dep2p.base.files.checksums import ChecksumError, checked_text, with_checksum_line
from dep2p.base.files.formats import INVITE, REALM, LaterReleaseError
from dep2p.base.files.home_paths import home_path
from dep2p.base.files.presence import exists
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.mistake_warnings import listed, warn_of_text_flags
from dep2p.base.seams import entropy, time
from dep2p.base.shapes import list_of
from dep2p.base.system.permissions import exposure
from dep2p.base.text.member_names import check_member_name
from dep2p.calls.realms import BaseRealm
from dep2p.calls.realms import RealmChoice as RealmChoice
from dep2p.errors import ProtocolError, RealmFileError, RealmSecretError
from dep2p.identity import Identity
from dep2p.protocols.realm.keys import PSK_BYTES, RealmKeys, derive_keys, stretch_passphrase
from dep2p.protocols.realm.ledger.entries import (
    ID_BYTES,
    NEVER_MS,
    LedgerEntry,
    MemberCertificate,
    decode_entry,
    sign_entry,
)
from dep2p.protocols.realm.ledger.signer import ADMIN_GRANT, CERTIFICATE_LIFE_S, InviteTicket, checked_charter
from dep2p.protocols.realm.member_record import ADDRS_MAX, fitting_addrs
from dep2p.protocols.wire.cbor import decode_bounded, encode_canonical
from dep2p.types import PeerId, RealmId
lazy from dep2p.calls.pasted_invite import pasted_invites

NAME_CHARACTERS_MAX: Final = 64
PASSPHRASE_CHARACTERS_MIN: Final = 12
INVITE_PREFIX: Final = "dep2p-invite-v1:"

_INVITE_PREFIX_2: Final = "dep2p-invite-v2:"
_FILE_FORMAT: Final = "dep2p-realm-v1"
_FILE_FORMAT_2: Final = "dep2p-realm-v2"
"""Only a realm that needs it has version 2, in files and invites: older nodes go on reading the others."""
_FILE_MARK: Final = "dep2p-realm-v"
_FILE_FIELDS: Final = (
    *("format", "name", "psk", "bootstrap", "charter", "ticket", "founding", "member_name", "leaf", "awaits_founder"),
)
_FILE_BYTES_MAX: Final = 65_536
_INVITE_CHARACTERS_MAX: Final = 8_192
_INVITE_LINES_MAX: Final = 1_024
_CHECKSUM_BYTES: Final = 8
LEFTOVER_S: Final = 60.0
"""A temporary file of this age has no writer any more: writing one takes milliseconds."""
_NAME, _PSK, _ADDRS, _CHARTER, _TICKET, _LEAF = 1, 2, 3, 4, 5, 6

_logger = logging.getLogger("dep2p.realm")


@dataclass(frozen=True, slots=True, eq=False)
class Realm(BaseRealm):
    """A private group: a human-readable name and a secret that all members hold. Never shows the secret.

    Two realms are equal when their ids are; the name is only a label, and other members may use another one.
    """

    name: str
    psk: bytes = field(repr=False)
    bootstrap: tuple[str, ...] = ()
    """Multiaddrs of members to dial first."""
    charter_id: bytes | None = field(default=None, repr=False)
    """The hash of the first authority of a governed realm; None for an open one."""
    ticket: InviteTicket | None = field(default=None, repr=False)
    """The private half of the invite with which this node requests admission."""
    founding: tuple[LedgerEntry, ...] = field(default=(), repr=False)
    """The first entries of the ledger, on the node that founded the realm."""
    member_name: str = field(default="", repr=False)
    """The name that this node proposes for itself; it is granted if the invite assigns none and the name is free."""
    is_leaf: bool = field(default=False, repr=False)
    """Whether this node is a leaf of the realm: it forwards nothing, and learns only the members that it needs."""
    awaits_founder: bool = field(default=False, repr=False, compare=False, kw_only=True)
    """Whether the daemon that joins first is to begin the ledger. `dep2p realm new` may not have that daemon's key."""
    keys: RealmKeys = field(init=False, repr=False)

    def __post_init__(self) -> None:
        """Raises :class:`RealmSecretError` for an unusable name or a PSK that is not 32 bytes."""
        warn_of_text_flags("Realm", is_leaf=self.is_leaf)
        if (
            not 0 < len(self.name) <= NAME_CHARACTERS_MAX
            or not self.name.isprintable()
            or self.name != self.name.strip()
        ):
            raise RealmSecretError(
                f"{self.name!r} is not a valid realm name: use 1 to {NAME_CHARACTERS_MAX} printable characters, no "
                "space at the ends"
            )
        if len(self.psk) != PSK_BYTES:
            raise RealmSecretError(f"a realm's secret has {PSK_BYTES} bytes, not {len(self.psk)}")
        if self.charter_id is not None and len(self.charter_id) != ID_BYTES:
            raise RealmSecretError(f"the id of a charter has {ID_BYTES} bytes")
        try:
            check_member_name(self.member_name)
        except ValueError as error:
            raise RealmSecretError(str(error)) from None
        object.__setattr__(self, "bootstrap", fitting_addrs(listed("bootstrap", self.bootstrap)))
        object.__setattr__(self, "keys", derive_keys(self.psk, self.charter_id))

    @property
    def realm_id(self) -> RealmId:
        """The public id, 64 hex digits. It appears in protocol ids, and reveals nothing about the secret."""
        return self.keys.realm_id

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Realm) and other.realm_id == self.realm_id

    def __hash__(self) -> int:
        return hash(self.realm_id)

    @classmethod
    def generate(cls, name: str) -> Self:
        """A new realm with a random secret. Raises :class:`RealmSecretError` for an unusable name."""
        return cls(name, entropy.token_bytes(PSK_BYTES))

    @classmethod
    def governed(cls, name: str, *, admin: PeerId, authority: Identity) -> Self:
        """A new governed realm, whose first member is the node ``admin``. Others join by `Governance.invite`.

        ``authority`` is a separate key (`Identity.generate`), which appoints and removes admins: save it, and keep it
        off the nodes. `Governance.propose_authority` adds further keys. Raises ``ValueError``.
        """
        if admin == authority.peer_id:
            raise RealmSecretError("a node's identity cannot be the key of the authority: generate another one")
        charter = sign_entry(checked_charter([authority.peer_id], 1, CERTIFICATE_LIFE_S), 0, RealmId(""), [])
        realm = cls(name, entropy.token_bytes(PSK_BYTES), charter_id=charter.id)
        first = sign_entry(MemberCertificate(admin, 1, ADMIN_GRANT, 0, NEVER_MS), 0, realm.realm_id, [authority])
        return replace(realm, founding=(charter, first))

    @classmethod
    def from_psk(cls, psk: bytes, name: str) -> Self:
        """Return the realm for a 32-byte secret. Raises :class:`RealmSecretError`."""
        return cls(name, bytes(psk))

    @classmethod
    def from_passphrase(cls, passphrase: str, name: str) -> Self:
        """Derive a realm from a passphrase; the same passphrase and name always give the same realm.

        This takes about 0.4 s and 128 MiB. The passphrase is stretched with scrypt (n 2^17, r 8, p 1), salted with the
        name. Anyone who learns the realm id can try guesses against it, so a short passphrase is refused. Raises
        :class:`RealmSecretError`.
        """
        if len(passphrase.strip()) < PASSPHRASE_CHARACTERS_MIN:
            raise RealmSecretError(
                f"the passphrase is too short: at least {PASSPHRASE_CHARACTERS_MIN} characters, better five or more "
                "random words. `dep2p realm new` without a passphrase generates a random secret instead."
            )
        return cls(name, stretch_passphrase(passphrase, name))

    def with_bootstrap(self, addrs: Sequence[str]) -> "Realm":
        """The same realm with these bootstrap addresses; malformed ones and any beyond 16 are left out."""
        return replace(self, bootstrap=listed("addrs", addrs))

    def with_member_name(self, name: str) -> "Realm":
        """The same realm, in which this node proposes that name for itself. Raises :class:`RealmSecretError`."""
        return replace(self, member_name=name)

    # Files

    def to_file_bytes(self) -> bytes:
        """Return the contents of a realm file: JSON with name, secret and bootstrap addresses. Handle them like a
        password."""
        return _file_bytes(self._file_fields())

    def _file_fields(self) -> dict[str, object]:
        document: dict[str, object] = {
            "format": _FILE_FORMAT,
            "name": self.name,
            "psk": base64.b64encode(self.psk).decode("ascii"),
            "bootstrap": list(self.bootstrap),
        }
        if self.member_name:
            document["member_name"] = self.member_name
        if self.is_leaf:
            document["leaf"] = True
        if self.awaits_founder:
            document["awaits_founder"] = True
        if self.charter_id is not None or self.ticket is not None or self.founding:
            document["format"] = _FILE_FORMAT_2
            document["charter"] = (self.charter_id or b"").hex()
            document["ticket"] = _ticket_bytes(self.ticket).hex()
            document["founding"] = [entry.encoded.hex() for entry in self.founding]
        return document

    @classmethod
    def from_file_bytes(cls, data: bytes, *, source: str = "the realm file") -> Self:
        """Read what `to_file_bytes` wrote; ``source`` names it in errors. Raises :class:`RealmFileError`."""
        advice = "Restore it from a copy, or join again with an invite (`dep2p realm join`)."
        if len(data) > _FILE_BYTES_MAX:
            raise RealmFileError(f"{source} has {len(data)} bytes: no realm file is that large. {advice}")
        try:
            document: object = json.loads(checked_text(data))
        except ChecksumError as error:
            raise RealmFileError(f"{source}: {error}. {advice}") from None
        except ValueError, RecursionError:
            raise RealmFileError(f"{source} is not JSON, so it is not a realm file. {advice}") from None
        if not is_map(document):
            raise RealmFileError(f"{source} is not a JSON object, so it is not a realm file. {advice}")
        fields = document
        mark, oldest_reader = fields.get("format"), fields.get("oldest_reader")
        if not isinstance(mark, str) or not re.fullmatch(f"{_FILE_MARK}[1-9][0-9]{{0,8}}", mark):
            raise RealmFileError(
                f"{source} has format {_shortened(mark)}, not {_FILE_FORMAT!r}: it is not a realm file. Check that "
                "it is "
                "the right file."
            )
        try:
            REALM.check_mark(source, mark, _FILE_MARK, oldest_reader if isinstance(oldest_reader, str) else None)
        except LaterReleaseError as error:
            raise RealmFileError(f"{error}.") from None
        name, psk, bootstrap = fields.get("name"), fields.get("psk"), fields.get("bootstrap", [])
        if not isinstance(name, str) or not isinstance(psk, str) or not is_array(bootstrap):
            raise RealmFileError(f"{source} lacks a name, a psk or a list bootstrap. {advice}")
        if not are_texts(bootstrap, ADDRS_MAX):
            raise RealmFileError(f"{source}: bootstrap is not a list of at most {ADDRS_MAX} multiaddrs. {advice}")
        is_leaf = fields.get("leaf", False)
        if not isinstance(is_leaf, bool):
            raise RealmFileError(f"{source}: leaf is neither true nor false. {advice}")
        try:
            realm = cls(name, base64.b64decode(psk, validate=True), tuple(bootstrap))
            realm = replace(realm, member_name=str(fields.get("member_name", "")), is_leaf=is_leaf)
        except binascii.Error, ValueError:
            # RealmSecretError, too. No detail: it could show a part of the secret.
            raise RealmFileError(f"{source} has a malformed name or psk. {advice}") from None
        if fields["format"] == _FILE_FORMAT:
            return replace(realm, awaits_founder=fields.get("awaits_founder") is True)
        try:
            founding = tuple(decode_entry(_from_hex(each)) for each in list_of(fields.get("founding")))
            charter_id, ticket = _from_hex(fields.get("charter")), _ticket_of(_from_hex(fields.get("ticket")))
            return replace(realm, charter_id=charter_id or None, ticket=ticket, founding=founding)
        except TypeError, ValueError, ProtocolError:
            raise RealmFileError(f"{source} has a malformed charter, ticket or founding. {advice}") from None

    @classmethod
    def from_psk_file(cls, path: Path | str) -> Self:
        """Read a realm file. Warns when others can read it. Raises :class:`RealmFileError`."""
        path = home_path(path)
        try:
            with path.open("rb") as file:
                exposed = exposure(path, "the realm file")
                data = read_bytes(file, _FILE_BYTES_MAX)
        except FileTooLargeError:
            raise RealmFileError(
                f"{path} has over {_FILE_BYTES_MAX} bytes: no realm file is that large. Check the path."
            ) from None
        except FileNotFoundError:
            raise RealmFileError(
                f"no realm file at {path}: create one with `dep2p realm new`, or join with an invite."
            ) from None
        except OSError as error:
            raise RealmFileError(
                f"cannot read the realm file {path} ({error.strerror}): check its owner and mode (0600)."
            ) from error
        if exposed:
            _logger.warning("%s", exposed)
        return replace(cls.from_file_bytes(data, source=str(path)), awaits_founder=False)  # a copy founds nothing

    def save(self, path: Path | str, *, overwrite: bool = False) -> None:
        """Write a realm file atomically, with mode 0600.

        A file with the same secret is replaced, and keeps the fields that a later release has added. A file with a
        different secret is replaced only with ``overwrite``, since its secret would be lost. Raises
        :class:`RealmFileError`.
        """
        warn_of_text_flags("Realm.save", overwrite=overwrite)
        path = home_path(path)
        kept = self._later_fields_in(path)
        if not overwrite and kept is None and exists(path):
            raise RealmFileError(
                f"{path} exists and is not this realm's file: its secret would be lost. Choose another name or move it."
            )
        try:
            remove_leftovers(path.parent, path.name, older_than_s=LEFTOVER_S)
            replace_private_file(path, _file_bytes(self._file_fields() | (kept or {})))
        except OSError as error:
            raise RealmFileError(
                f"cannot write the realm file {path} ({error.strerror}): check the directory and the space left."
            ) from error

    def _later_fields_in(self, path: Path) -> dict[str, object] | None:
        """Return what a later release has added to this realm's file; None when the file is not this realm's."""
        try:
            if Realm.from_psk_file(path) != self:
                return None
            present: dict[str, object] = json.loads(read_bytes(path, _FILE_BYTES_MAX))
        except RealmFileError, OSError, ValueError, RecursionError:
            return None
        if present["format"] not in (_FILE_FORMAT, _FILE_FORMAT_2):
            return present | self._file_fields() | {"format": present["format"]}
        return {name: value for name, value in present.items() if name not in _FILE_FIELDS}

    # Invites

    def invite(self, addrs: Sequence[str] = (), *, leaf: bool = False) -> str:
        """One line that lets its reader join: it holds the secret, so send it only where you would send a password.

        ``addrs``: where members can be reached, the realm's bootstrap addresses when empty. Malformed ones and any
        beyond 16 are left out. A realm with a ledger admits no node by its secret alone: use `Governance.invite` there.
        With ``leaf``, a node that joins with the invite is a leaf.
        """
        warn_of_text_flags("Realm.invite", leaf=leaf)
        fields: dict[int, object] = {_NAME: self.name, _PSK: self.psk}
        fields[_ADDRS] = list(fitting_addrs(listed("addrs", addrs or self.bootstrap)))
        if leaf:
            fields[_LEAF] = 1
        if self.charter_id is None and self.ticket is None:
            return _invite_text(encode_canonical(fields))
        further = {_CHARTER: self.charter_id or b"", _TICKET: _ticket_bytes(self.ticket)}
        return _invite_text(encode_canonical({**fields, **further}), _INVITE_PREFIX_2)

    @classmethod
    def from_invite(cls, text: str) -> "Invite":
        """Parse the invite in a string. Quotes and sentences around it, and line breaks inside it, are ignored.

        Raises :class:`RealmFileError`, which distinguishes a typo from the wrong kind of text.
        """
        if len(text) > _FILE_BYTES_MAX:
            raise RealmFileError(f"this invite has {len(text)} characters: no invite is that long.")
        pasted = list(pasted_invites(text))
        payloads = {payload for prefix, words in pasted if (payload := _intact_payload(prefix, words)) is not None}
        if len(payloads) > 1:
            raise RealmFileError(f"this text holds {len(payloads)} different invites: give only the one to join with.")
        if payloads:
            return _decode_invite(payloads.pop())
        for prefix, words in pasted:
            try:
                INVITE.check_mark("this invite", prefix, "dep2p-invite-v")
            except LaterReleaseError:
                raise RealmFileError(
                    "this invite was created by a newer dep2p: upgrade dep2p on this machine."
                ) from None
            if words and len(words[0]) > _INVITE_CHARACTERS_MAX:
                raise RealmFileError(f"this invite has {len(words[0])} characters: no invite is that long.")
        if pasted:
            raise RealmFileError(
                "the invite is damaged (a character is missing, added or changed): copy and paste the whole line again."
            )
        raise RealmFileError(
            f"this is not an invite: it has no {INVITE_PREFIX!r} or {_INVITE_PREFIX_2!r}. Paste the whole "
            "line that `dep2p realm invite` printed."
        )


def awaiting_founder(realm: Realm, awaits: bool = True) -> Realm:
    """Return the realm with or without the request that `founded_by` begin its ledger."""
    return replace(realm, awaits_founder=awaits)


def founded_by(realm: Realm, identity: Identity) -> Realm:
    """Return the realm with a ledger, in which this node is the only member and admin."""
    first = sign_entry(MemberCertificate(identity.peer_id, 1, ADMIN_GRANT, 0, NEVER_MS), 0, realm.realm_id, [identity])
    return replace(realm, founding=(first,), awaits_founder=False)


def stored_realm(path: Path) -> Realm:
    """Read a file of the node's own data directory. Only there does it ask for a founder. Raises RealmFileError."""
    realm = Realm.from_psk_file(path)
    try:
        return awaiting_founder(realm, Realm.from_file_bytes(read_bytes(path, _FILE_BYTES_MAX)).awaits_founder)
    except OSError as error:
        raise RealmFileError(f"cannot read {path}: {error.strerror or error}") from None


def refuse_founders_file(realm: Realm, peer: PeerId | None) -> None:
    """Raise RealmFileError for a realm that `founded_by` has made for another node than ``peer``."""
    if realm.founding and realm.charter_id is None and realm.founding[0].subject != peer:
        raise RealmFileError(
            f"this is the founder's file of the realm {realm.name!r}, and admits no other node. Give each node a data "
            "directory and a line of `dep2p realm invite`. Nodes that share one file need a realm that was made with "
            "`dep2p realm new NAME --shared-secret`"
        )


def remove_leftovers(directory: Path, name: str | None = None, *, older_than_s: float = 0.0) -> None:
    """Delete the temporary files of killed writers: each holds a realm's secret.

    ``name``: of the realm file that they were to become; None for any. ``older_than_s`` spares the file of an active
    writer. Raises ``OSError``.
    """
    for leftover in directory.glob(f".{'*.realm' if name is None else glob.escape(name)}.*.tmp"):
        try:
            if time.time() - leftover.stat(follow_symlinks=False).st_mtime >= older_than_s:
                leftover.unlink()
        except FileNotFoundError:
            continue  # its writer has finished


@dataclass(frozen=True, slots=True)
class Invite:
    """The content of an invite."""

    realm: Realm
    addrs: tuple[str, ...]
    """Multiaddrs of members, also the realm's bootstrap addresses."""


def _intact_payload(prefix: str, words: Sequence[str]) -> bytes | None:
    """Return the payload of the invite that begins with the first word and ends with any; None when it is damaged."""
    if prefix not in (INVITE_PREFIX, _INVITE_PREFIX_2):
        return None
    joined = ""
    for word in words[:_INVITE_LINES_MAX]:
        joined += word
        if len(joined) > _INVITE_CHARACTERS_MAX:
            break
        # Markdown's emphasis closes with one or two underscores, which are characters of base64url too.
        for digits in dict.fromkeys((joined, joined.removesuffix("_"), joined.removesuffix("__"))):
            if len(digits) % 4 != 1:
                payload = base64.urlsafe_b64decode(digits + "==")[:-_CHECKSUM_BYTES]
                # This compares the checksum, and refuses a changed last character whose spare bits are not read.
                if _invite_text(payload, prefix) == prefix + digits:
                    return payload
    return None


def _decode_invite(payload: bytes) -> Invite:
    unusable = (
        "the invite is intact but not usable here: "
        "it was created by a newer dep2p or by another program. Upgrade dep2p."
    )
    try:
        decoded = decode_bounded(payload, "invite", depth_max=2, entries_max=64)
    except ProtocolError:
        raise RealmFileError(unusable) from None
    if not is_map(decoded):
        raise RealmFileError(unusable)
    name, psk, addrs = decoded.get(_NAME), decoded.get(_PSK), decoded.get(_ADDRS)
    if not isinstance(name, str) or not isinstance(psk, bytes) or not is_array(addrs):
        raise RealmFileError(unusable)
    texts = [addr for addr in addrs if isinstance(addr, str)]
    charter_id, ticket = decoded.get(_CHARTER, b""), decoded.get(_TICKET, b"")
    if not isinstance(charter_id, bytes) or not isinstance(ticket, bytes):
        raise RealmFileError(unusable)
    try:
        realm = Realm(name, psk, fitting_addrs(texts), charter_id or None, _ticket_of(ticket))
    except RealmSecretError:
        raise RealmFileError(unusable) from None
    return Invite(replace(realm, is_leaf=decoded.get(_LEAF) == 1), realm.bootstrap)


def _file_bytes(document: dict[str, object]) -> bytes:
    return with_checksum_line(json.dumps(document, ensure_ascii=False, indent=2).encode("utf-8"))


def _ticket_bytes(ticket: InviteTicket | None) -> bytes:
    return b"" if ticket is None else ticket.seed + ticket.invitation


def _ticket_of(data: bytes) -> InviteTicket | None:
    if len(data) not in (0, 2 * ID_BYTES):
        raise RealmSecretError(f"the ticket of an invite has {2 * ID_BYTES} bytes")
    return InviteTicket(data[:ID_BYTES], data[ID_BYTES:]) if data else None


def _from_hex(value: object) -> bytes:
    if not isinstance(value, str):
        raise TypeError("no text")
    return bytes.fromhex(value)


def _invite_text(payload: bytes, prefix: str = INVITE_PREFIX) -> str:
    return prefix + base64.urlsafe_b64encode(payload + _checksum(payload, prefix)).decode("ascii").rstrip("=")


def _checksum(payload: bytes, prefix: str) -> bytes:
    return hashlib.sha256(prefix.encode("ascii") + payload).digest()[:_CHECKSUM_BYTES]


def _shortened(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 40 else text[:37] + "..."
