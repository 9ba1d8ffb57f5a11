"""Contexts: named daemons, on this machine and on others. The file holds tokens, so only its user may read it."""

import contextlib
import os
import re
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Annotated, Final
lazy import hashlib
lazy import ssl

import msgspec
from msgspec import Struct

from dep2p.base.files.bounded_files import read_bytes, read_text
from dep2p.base.files.checksums import checked_text
from dep2p.base.files.formats import CONTEXTS, LaterReleaseError
from dep2p.base.files.stored_json import check_version, encode_indented, unknown_fields
from dep2p.base.system.locks import locked_directory
from dep2p.base.system.permissions import is_open_to_everyone
from dep2p.base.system.process import IS_WINDOWS
from dep2p.config.validation import split_address
from dep2p.errors import ConfigError
lazy from dep2p.base.files.private_file import replace_private_file

DEFAULT: Final = "default"
"""The name that stands for the daemon of the default data directory; no context can have it."""
CONTEXTS_MAX: Final = 1_024
FILE_BYTES_MAX: Final = 4_194_304
SYSTEM_CA: Final = "system"
"""In place of a CA file: the certificate authorities that the machine trusts."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", re.ASCII)
_FINGERPRINT: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)


class Context(Struct, frozen=True, omit_defaults=True):
    """One daemon: exactly one of ``data_dir``, ``socket`` and ``addr`` is set.

    With ``member``, that is the local daemon through which the member is reached.
    """

    data_dir: str = ""
    """A node here: its data directory, absolute."""
    socket: str = ""
    """A node here: its control socket, absolute."""
    addr: str = ""
    """A control API over TLS, as HOST:PORT."""
    token: str = ""
    """The bearer token for ``addr`` or ``member``."""
    fingerprint: str = ""
    """SHA-256 of the certificate in 64 hex digits."""
    ca_file: str = ""
    """PEM file of the authority that signed the certificate, or "system"."""
    member: str = ""
    """A peer id, and never a name: an admin could give the name to another node, which would then get the token."""
    realm: str = ""
    """The member's realm; empty for the local daemon's only one."""

    @property
    def is_remote(self) -> bool:
        """Whether the daemon is reached at an address, with TLS."""
        return bool(self.addr)


class _Stored(Struct):
    version: Annotated[int, msgspec.Meta(ge=1)] = CONTEXTS.version
    selected: str = ""
    contexts: dict[str, Context] = msgspec.field(default_factory=dict[str, Context])
    members: dict[str, Context] = msgspec.field(default_factory=dict[str, Context])
    """The contexts that name a member. They are apart only on disk, where releases up to 0.5.0 must skip them."""


def _with_unknown_fields(stored: _Stored, before: Mapping[str, object]) -> dict[str, object]:
    """Return the file's next content. A context that was replaced loses its unknown fields."""
    rows: dict[str, dict[str, object]] = {}
    for part in ("members", "contexts"):
        rows |= msgspec.convert(before.get(part, {}), dict[str, dict[str, object]])
    contexts = {
        name: rows[name] if name in rows and msgspec.convert(rows[name], Context) == context else context
        for name, context in stored.contexts.items()
    }
    members = {name: contexts.pop(name) for name, context in stored.contexts.items() if context.member}
    content: dict[str, object] = {**msgspec.to_builtins(stored), "contexts": contexts, "members": members}
    if not members:
        del content["members"]
    return {**content, **unknown_fields(before, _Stored)}


def fingerprint_of(text: str, where: str) -> str:
    """A fingerprint in 64 lower-case hex digits; colons and ``sha256:`` in front may be there.

    Raises :class:`ConfigError` that starts with ``where``.
    """
    plain = text.strip().lower().removeprefix("sha256:").replace(":", "")
    if not _FINGERPRINT.fullmatch(plain):
        raise ConfigError(f"{where}: a fingerprint must have 64 hex digits; `dep2p token show` on that node prints it.")
    return plain


def certificate_fingerprint(cert_file: Path) -> str:
    """SHA-256 of the first certificate in a PEM file, in hex. Raises :class:`ConfigError`."""
    start, end = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
    try:
        text = read_text(cert_file)
        certificate = text[text.index(start) : text.index(end) + len(end)]
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).hexdigest()
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read the certificate {cert_file}: {error}", "D1004") from None


def check_token(text: str, where: str) -> str:
    """Raises :class:`ConfigError` for a text that no header can carry, or that is too short to be a token."""
    token = text.removeprefix("\ufeff").strip()
    if not 16 <= len(token) <= 4_096 or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(
            f"{where}: a token must have 16 or more ASCII characters without spaces; `dep2p token show` on that node "
            "prints "
            "it."
        )
    return token


def check_context(name: str, context: Context, where: str) -> None:
    """Raises :class:`ConfigError` that starts with ``where`` for a name or a content that cannot be used."""
    if not _NAME.fullmatch(name) or name == DEFAULT:
        raise ConfigError(
            f"{where}: {name[:80]!r} is not a valid context name: use letters, digits, dots, dashes and underscores, "
            f'at most 64; "{DEFAULT}" stands for the default data directory.'
        )
    if sum(map(bool, (context.data_dir, context.socket, context.addr))) != 1:
        raise ConfigError(f"{where}: context {name} must have one of data_dir, socket and addr.")
    for path in (context.data_dir, context.socket):
        if path and not path.startswith("/"):
            raise ConfigError(f"{where}: context {name}: the path {path} is not absolute.")
    if context.member:
        if context.addr or context.fingerprint or context.ca_file:
            raise ConfigError(f"{where}: context {name}: a member has no address, fingerprint or CA.")
        check_token(context.token, f"{where}: context {name}")
        return
    if not context.addr:
        if context.token or context.fingerprint or context.ca_file:
            raise ConfigError(f"{where}: context {name}: token, fingerprint and CA need an address.")
        return
    check_remote(context.addr, context.token, context.fingerprint, context.ca_file, f"{where}: context {name}")


def check_remote(addr: str, token: str, fingerprint: str, ca_file: str, where: str) -> None:
    """Raises :class:`ConfigError` for an address without a token or without a way to check its certificate."""
    check_certificate_rule(addr, fingerprint, ca_file, where)
    if not token:
        raise ConfigError(f"{where}: {addr} needs the token of its daemon; `dep2p token show` there prints it.")
    check_token(token, where)


def check_certificate_rule(addr: str, fingerprint: str, ca_file: str, where: str) -> None:
    """Raises :class:`ConfigError` for an address without exactly one way to check its certificate."""
    split_address(addr, where)
    if bool(fingerprint) == bool(ca_file):
        raise ConfigError(
            f"{where}: {addr} needs the fingerprint of its certificate, or the CA that signed it (one of the two); "
            "`dep2p token show` there prints the fingerprint. Without it, any node in between could act as that daemon."
        )
    if fingerprint and fingerprint != fingerprint_of(fingerprint, where):
        raise ConfigError(f"{where}: write the fingerprint as 64 lower-case hex digits.")
    if ca_file and ca_file != SYSTEM_CA and not ca_file.startswith("/"):
        raise ConfigError(f"{where}: the path {ca_file} of the CA is not absolute.")


def contexts_path(environ: Mapping[str, str]) -> Path:
    """$XDG_CONFIG_HOME/dep2p/contexts.json, or ~/.config/dep2p/contexts.json."""
    base = environ.get("XDG_CONFIG_HOME", "")
    home = environ.get("HOME", "")
    config = Path(base) if os.path.isabs(base) else Path(home or os.path.expanduser("~")) / ".config"
    return config / "dep2p" / "contexts.json"


class ContextsFile:
    """The contexts of a user. Each change is written whole or not at all, one at a time. Methods raise ConfigError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def contexts(self) -> dict[str, Context]:
        """All contexts by name."""
        return dict(self._load().contexts)

    def selected(self) -> str:
        """The selected name; "" when none is."""
        return self._load().selected

    def get(self, name: str, origin: str) -> Context:
        """The context of that name. ``origin`` says in the error who named it."""
        found = self._load().contexts.get(name)
        if found is None:
            known = ", ".join([DEFAULT, *self._load().contexts])
            raise ConfigError(
                f"{origin}: there is no context {name[:80]!r} in {self.path}; available: {known}. Choose one "
                "of these, or add it: `dep2p context add`."
            )
        return found

    def add(self, name: str, context: Context, *, replace: bool = False) -> None:
        """Add a context. An existing one is replaced only when asked."""
        check_context(name, context, "context add")
        with self._changed() as stored:
            if name in stored.contexts and not replace:
                raise ConfigError(f"the context {name} already exists: choose another name, or use --replace.")
            if len(stored.contexts) >= CONTEXTS_MAX:
                raise ConfigError(f"{self.path} holds {CONTEXTS_MAX} contexts, which is the limit: remove some.")
            stored.contexts[name] = context

    def remove(self, name: str) -> None:
        """Remove a context; a selected one is no longer selected."""
        self.get(name, "context rm")
        with self._changed() as stored:
            stored.contexts.pop(name, None)
            if stored.selected == name:
                stored.selected = ""

    def select(self, name: str) -> None:
        """Select a context; "default" selects none."""
        if name != DEFAULT:
            self.get(name, "context select")
        with self._changed() as stored:
            stored.selected = "" if name == DEFAULT else name

    def _load(self) -> _Stored:
        return self._read()[0]

    def _read(self) -> tuple[_Stored, dict[str, object]]:
        """Return the known content, and the whole of it."""
        try:
            found = self.path.stat()
            if found.st_size > FILE_BYTES_MAX:
                raise ConfigError(
                    f"{self.path}: {found.st_size} bytes is too large for a contexts file: move the file away."
                )
            if not IS_WINDOWS and is_open_to_everyone(self.path):
                raise ConfigError(f"{self.path}: other users can read it, and it holds tokens: chmod 600 it.")
            content = read_bytes(self.path, FILE_BYTES_MAX)
        except FileNotFoundError, NotADirectoryError:
            return _Stored(), {}
        except OSError as error:
            raise ConfigError(f"{self.path}: cannot read the contexts: {error.strerror or error}", "D1004") from None
        try:
            document = msgspec.json.decode(checked_text(content), type=dict[str, object])
            check_version(document, self.path, CONTEXTS)
            stored = msgspec.convert(document, _Stored)
        except LaterReleaseError as error:
            raise ConfigError(f"{error}.", "D1004") from None
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"{self.path}: not a list of contexts: {error}. Move it away.", "D1004") from None
        stored.contexts, stored.members = stored.members | stored.contexts, {}
        for name, context in stored.contexts.items():
            check_context(name, context, str(self.path))
        return stored, document

    @contextlib.contextmanager
    def _changed(self) -> Generator[_Stored]:
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            with locked_directory(self.path.parent):
                stored, before = self._read()
                yield stored
                replace_private_file(self.path, encode_indented(_with_unknown_fields(stored, before)))
        except OSError as error:
            raise ConfigError(f"{self.path}: cannot write the contexts: {error.strerror or error}", "D1004") from None
