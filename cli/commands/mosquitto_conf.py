"""Translates Mosquitto's configuration into the settings of [mqtt].

No listener admits more clients, or grants them more topics, than it did. That holds for options that we have never
heard of too, because a listener is kept only if each line that may concern it is translated or listed as harmless.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import Struct

from dep2p.base.files.bounded_files import read_text
from dep2p.config.values import as_toml
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import first_word

_LOGIN_FILES: Final = {"password_file": "password_file", "acl_file": "acl_file"}
_TLS_FILES: Final = {"certfile": "tls_cert_file", "keyfile": "tls_key_file"}
_BRIDGE_FILES: Final = {
    "bridge_cafile": "bridge_ca_file",
    "bridge_certfile": "bridge_cert_file",
    "bridge_keyfile": "bridge_key_file",
}
_SIZES: Final = {
    "max_connections": "connections_max",
    "max_packet_size": "packet_bytes_max",
    "max_queued_bytes": "backlog_bytes_max",
    "memory_limit": "memory_bytes_max",
}
_OF_LOGINS: Final = (*_LOGIN_FILES, "allow_anonymous")
_OF_LISTENER: Final = (
    *_TLS_FILES,
    "protocol",
    "cafile",
    "require_certificate",
    "use_identity_as_username",
    "listener_allow_anonymous",
)
_TRANSLATED: Final = (*_OF_LOGINS, *_OF_LISTENER, *_SIZES, "listener", "port", "bind_address", "per_listener_settings")
_HARMLESS: Final = re.compile(
    r"""
    # the process, its storage and its log
    user | pid_file | include_dir | sys_interval | persistence(_file|_location)? | retained_persistence
    | autosave_(interval|on_changes) | persistent_client_expiration | retain_expiry_interval | check_retain_source
    | store_clean_interval | log_(dest|facility|timestamp|timestamp_format|type) | connection_messages
    | websockets_log_level
    # sizes and the manner of delivery
    | max_(inflight_bytes|inflight_messages|keepalive|queued_messages|qos|topic_alias|topic_alias_broker) | maximum_qos
    | global_max_(clients|connections) | message_size_limit | packet_buffer_size | websockets_headers_size
    | allow_duplicate_messages | queue_qos0_messages | upgrade_outgoing_qos | retry_interval | set_tcp_nodelay
    # a client may choose any id anyway
    | allow_zero_length_clientid | (listener_)?auto_id_prefix
    # the choice of ciphers
    | tls_version | ciphers | ciphers_tls1\.3 | dhparamfile
    # without these, a listener offers less
    | capath | http_dir | websockets_origin | enable_control_api | disable_client_cert_date_checks
    # these do nothing without a plugin, whose own line counts
    | (auth|plugin)_opt_.* | auth_plugin_deny_special_chars | plugin_load
    """,
    re.VERBOSE,
)
_HARMLESS_VALUES: Final = {
    "use_username_as_clientid": ("false", "0"),
    "use_subject_as_username": ("false", "0"),
    "retain_available": ("true", "1"),
    "socket_domain": ("ipv4",),
    "tls_keyform": ("pem",),
}
_OF_ONE_LISTENER: Final = re.compile(
    "psk_hint|crlfile|bind_interface|mount_point|use_subject_as_username|use_username_as_clientid|socket_domain"
    "|plugin_use|accept_protocol_versions|enable_proxy_protocol|proxy_protocol_v2_require_tls|tls_engine.*|tls_keyform"
)
"""Unsupported options that are known to concern only the listener above them. Any other may concern all."""
_OF_OTHER_LOGINS: Final = ("plugin", "auth_plugin", "psk_file")
"""The same, but only with ``per_listener_settings``."""
_USE_PREFIX: Final = (
    "import it without mount_point, and set prefix instead; that applies to all listeners, and the topics of the ACL "
    "file and the bridge must then leave it out"
)
_OF_BRIDGE: Final = re.compile(
    "connection|address(es)?|topic|(remote_|local_)?(username|password|clientid)|bridge_.*|(local_)?cleansession"
    "|idle_timeout|keepalive_interval|notifications(_local_only)?|notification_topic|restart_timeout|round_robin"
    "|start_type|threshold|try_private"
)
_UNIT_S: Final = {"h": 3_600, "d": 86_400, "w": 604_800, "m": 2_592_000, "y": 31_536_000}
_ADVICE: Final = {
    "persistence.*|autosave_.*": "not needed: sessions and retained messages are always stored in the data directory",
    "log_.*|connection_messages": "see the section [log]",
    "pid_file|user": "not needed: the service manager does this",
    "(remote_)?password": "put the password in a file, and name that in bridge_password_file",
    "(auth_)?plugin.*|auth_opt_.*": "plugins are not supported, so their logins and rules do not apply",
    "max_queued_messages": "backlog_bytes_max limits a backlog in bytes",
    "tls_version": "every TLS listener accepts both TLS 1.2 and 1.3",
    "message_size_limit": "packet_bytes_max limits the whole packet",
}


class _ConfLine(Struct):
    place: str
    option: str
    value: str
    is_used: bool = False
    remark: str = ""

    @property
    def may_restrict_clients(self) -> bool:
        """Whether a listener might be more open without this line, which cannot be translated."""
        if self.option in _TRANSLATED or _HARMLESS.fullmatch(self.option) or _OF_BRIDGE.fullmatch(self.option):
            return False
        return first_word(self.value)[0] not in _HARMLESS_VALUES.get(self.option, ())


def _lines(file: Path, *, is_main: bool = True) -> Iterator[_ConfLine]:
    for number, text in enumerate(read_text(file).split("\n"), 1):
        line = _ConfLine(f"{file}:{number}", *first_word(text))
        if line.option == "include_dir" and is_main:
            for each in sorted(Path(line.value).iterdir(), key=lambda path: (path.name.lower(), path.name)):
                yield from _lines(each, is_main=False) if each.suffix == ".conf" else ()
        elif line.option and not line.option.startswith("#"):
            yield line


def _take(lines: list[_ConfLine], *options: str) -> str:
    """Return the last value of an option, and mark its lines as carried over."""
    found = [each for each in lines if each.option in options]
    for each in found:
        if not each.value:
            raise ConfigError(f"{each.place}: {each.option} has no value.")
        each.is_used = True
    return found[-1].value if found else ""


def _flag(lines: list[_ConfLine], option: str) -> bool:
    value = first_word(_take(lines, option))[0]
    if value not in ("", "true", "false", "1", "0"):
        raise ConfigError(f"{[each.place for each in lines if each.option == option][-1]}: write true or false.")
    return value in ("true", "1")


def _files(lines: list[_ConfLine], keys: dict[str, str]) -> dict[str, object]:
    return {key: (file := _take(lines, option)) and str(Path(file).absolute()) for option, key in keys.items()}


def _leave_out(lines: list[_ConfLine], why: str) -> None:
    for each in lines:
        each.remark = why


def _logins(lines: list[_ConfLine]) -> dict[str, object]:
    found = _files(lines, _LOGIN_FILES) | {"allow_anonymous": _flag(lines, "allow_anonymous")}
    if found["allow_anonymous"] and not found["password_file"]:
        why = "without a password file, user names are not trusted, so the rules for anonymous clients apply"
        _leave_out([each for each in lines if each.option == "acl_file"], why)
    return found


def _why_closed(guards: list[_ConfLine]) -> str:
    if [each.option for each in guards] == ["mount_point"]:
        return _USE_PREFIX
    options = ", ".join(dict.fromkeys(each.option for each in guards))
    return f"it might be more open without {options}, which dep2p lacks. If that is safe, import a copy without it"


def _listener(lines: list[_ConfLine], common: dict[str, object] | None) -> dict[str, object]:
    """Return the settings of a listener. Raises ``ValueError`` if it cannot be carried over."""
    port, host = first_word((_take(lines, "listener", "port") or "1883").partition("#")[0])
    host = host or _take(lines, "bind_address") or "0.0.0.0"
    if not re.fullmatch("[1-9][0-9]{0,4}", port) or not re.fullmatch(
        r"localhost|[\d.]+|[\da-fA-F]*:[\da-fA-F:.]+", host
    ):
        raise ValueError("it needs a TCP port, and an IP address or none")
    if guards := [each for each in lines if each.may_restrict_clients]:
        raise ValueError(_why_closed(guards))
    protocol = first_word(_take(lines, "protocol"))[0]
    if protocol not in ("", "mqtt", "websockets"):
        raise ValueError("its protocol is neither mqtt nor websockets")
    found, tls = dict(common or _logins(lines)), _files(lines, _TLS_FILES)
    if _take(lines, "listener_allow_anonymous"):
        found["allow_anonymous"] = _flag(lines, "listener_allow_anonymous")
    is_required, is_user = _flag(lines, "require_certificate"), _flag(lines, "use_identity_as_username")
    if is_user and not is_required:
        raise ValueError("use_identity_as_username needs require_certificate")
    if is_required and not any(tls.values()):
        raise ValueError("client certificates need a certfile and a keyfile")
    if has_tls := any(tls.values()):
        authority = _files(lines, {"cafile": "file"})["file"]
        if is_required and not authority:
            raise ValueError("client certificates need a cafile")
        found |= tls | {"tls_client_ca_file": authority if is_required else "", "tls_client_is_user": is_user}
    elif not host.startswith("127.") and host not in ("localhost", "::1"):
        found["allow_plain"] = True
    kinds = ("listen", "tls")
    if protocol == "websockets":
        kinds = ("websocket", "websocket_tls")
        _leave_out([each for each in lines if each.option == "protocol"], "list the web pages that connect in origins")
    return {kinds[has_tls]: f"[{host}]:{port}" if ":" in host else f"{host}:{port}"} | found


def _bridge(lines: list[_ConfLine]) -> dict[str, object]:
    if any(each.option == "local_username" for each in lines):
        _leave_out(lines, "this bridge is left out: the rights of its local_username would not apply")
        return {}
    sent, taken, prefix = list[str](), list[str](), None
    for line in [each for each in lines if each.option == "topic"]:
        words = ["" if each == '""' else each for each in line.value.split()]
        text, way, qos, local, remote = (*words, *("", "out", "0", "", "")[len(words) :])[:5]
        if not text or '"' in text or way not in ("in", "out", "both") or local or prefix not in (None, remote):
            line.remark = "a bridge takes plain filters, with one remote prefix and no local one"
            continue
        line.is_used, line.remark, prefix = True, "the bridge uses QoS 1" if qos == "2" else "", remote
        sent += [text] * (way != "in")
        taken += [text] * (way != "out")
    address, others = first_word(_take(lines, "address", "addresses"))
    if not (_take(lines, "connection") and address and (sent or taken)):
        _leave_out([each for each in lines if not each.remark], "this bridge is left out: it has no address or topic")
        return {}
    if others:
        _leave_out([each for each in lines if each.option.startswith("address")], "only the first address is used")
    is_old = _take(lines, "bridge_protocol_version").startswith("mqttv3") and set(sent).isdisjoint(taken)
    return {
        "bridge": address if ":" in address else f"{address}:1883",
        "bridge_out": sent,
        "bridge_in": taken,
        "bridge_prefix": prefix,
        "bridge_version": "3.1.1" if is_old else "5",
        "bridge_user": _take(lines, "remote_username", "username"),
        "bridge_client_id": _take(lines, "remote_clientid", "clientid"),
        "bridge_tls": any(
            each.option in (*_BRIDGE_FILES, "bridge_capath", "bridge_psk", "bridge_tls_use_os_certs") for each in lines
        ),
    } | _files(lines, _BRIDGE_FILES)


def _listeners(lines: list[_ConfLine]) -> dict[str, object]:
    common = None if _flag(lines, "per_listener_settings") else _logins(lines)
    own = ("listener", *_OF_LISTENER, *(() if common else (*_OF_LOGINS, *_OF_OTHER_LOGINS)))
    groups = [[each for each in lines if each.option in ("port", "bind_address")]]
    common_guards: list[_ConfLine] = []
    for line in lines:
        if line.option == "listener":
            groups.append([])
        if line.option in own or (line.may_restrict_clients and _OF_ONE_LISTENER.fullmatch(line.option)):
            groups[-1].append(line)
        elif line.may_restrict_clients:
            common_guards.append(line)
    if common_guards:
        for group in (common_guards, *groups):
            _leave_out(group, f"every listener is left out: {_why_closed(common_guards)}")
        return {"auth": "always"}
    if all(each.option in _OF_LOGINS for each in groups[0]):
        del groups[0]
    found: dict[str, object] = {}
    if not groups:  # Mosquitto then serves only this machine, by default without a login
        found = {"listen": "127.0.0.1:1883"} | _logins(lines)
        if not _take(lines, "allow_anonymous"):
            return found
    for group in groups:
        try:
            settings = _listener(group, common)
        except ConfigError:
            raise
        except ValueError as error:
            _leave_out(group, f"this listener is left out: {error}")
            continue
        if differing := [key for key, value in settings.items() if found.get(key, value) != value]:
            _leave_out(group, f"this listener is left out: an earlier one has another value for {differing[0]}")
        else:
            found |= settings
    return found if found.get("allow_anonymous") or found.get("password_file") else found | {"auth": "always"}


def _limits(lines: list[_ConfLine]) -> Iterator[tuple[str, object]]:
    for line in lines:
        if line.option in _SIZES and re.fullmatch("[1-9][0-9]{0,15}", line.value):
            line.is_used = True
            yield _SIZES[line.option], int(line.value)
        elif line.option == "persistent_client_expiration" and re.fullmatch("[1-9][0-9]{0,5}[hdwmy]", line.value):
            line.is_used = True
            yield "session_expiry_max_s", int(line.value[:-1]) * _UNIT_S[line.value[-1]]


class MosquittoImport(Struct, frozen=True):
    """The keys of [mqtt], and a remark on each line that they do not carry over whole."""

    settings: dict[str, object]
    remarks: list[str]

    def as_toml(self) -> str:
        """Return the section for ``config.toml``."""
        return "\n".join(["[mqtt]", *(f"{key} = {as_toml(value)}" for key, value in self.settings.items())])


def import_mosquitto(file: Path) -> MosquittoImport:
    """Read a configuration and the directories that it includes. Remarks quote no value. Raises ConfigError."""
    try:
        lines = list(_lines(file))
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename or file}: {error.strerror}.") from None
    bridges: list[list[_ConfLine]] = []
    for line in lines:
        if not re.fullmatch(r"[a-z][\w.-]*", line.option):
            raise ConfigError(f"{line.place}: this is not a line of mosquitto.conf. Write it as OPTION VALUE.")
        if line.option == "connection":
            bridges.append([line])
        elif bridges and _OF_BRIDGE.fullmatch(line.option):
            bridges[-1].append(line)
    settings = _listeners(lines) | dict(_limits(lines)) | (_bridge(bridges[0]) if bridges else {})
    settings["failover"] = False  # the users of two Mosquittos have nothing to do with each other
    for group in bridges[1:]:
        _leave_out(group, "a daemon has one bridge; members of a realm need none between them")
    for line in [each for each in lines if not (each.is_used or each.remark)]:
        advice = (text for options, text in _ADVICE.items() if re.fullmatch(options, line.option))
        line.remark = next(advice, "not carried over: dep2p has no such setting or value")
    return MosquittoImport(
        {key: value for key, value in settings.items() if value or key in ("bridge_tls", "failover")},
        [f"{each.place}: {each.option}: {each.remark}" for each in lines if each.remark],
    )
