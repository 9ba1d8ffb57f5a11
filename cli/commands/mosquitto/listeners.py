"""Translates Mosquitto's listeners and their logins.

No listener admits more clients, or grants them more topics, than it did. That holds for options that we have never
heard of too, because a listener is kept only if each line that may concern it is translated or listed as harmless.
"""

import re
import socket
from itertools import takewhile
from typing import Final

from dep2p.cli.commands.mosquitto.bridges import OF_BRIDGE
from dep2p.cli.commands.mosquitto.lines import (
    ConfLine,
    ImportedTable,
    files,
    flag,
    leave_out,
    remark_on,
    take,
)
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import first_word

_LOGIN_FILES: Final = {"password_file": "password_file", "acl_file": "acl_file"}
_TLS_FILES: Final = {"certfile": "tls_cert_file", "keyfile": "tls_key_file"}
SIZES: Final = {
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
    "mount_point",
)
_TRANSLATED: Final = (*_OF_LOGINS, *_OF_LISTENER, *SIZES, "listener", "port", "bind_address", "per_listener_settings")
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
    "psk_hint|crlfile|bind_interface|use_subject_as_username|use_username_as_clientid|socket_domain"
    "|plugin_use|accept_protocol_versions|enable_proxy_protocol|proxy_protocol_v2_require_tls|tls_engine.*|tls_keyform"
)
"""Unsupported options that are known to concern only the listener above them. Any other may concern all."""
_OF_OTHER_LOGINS: Final = ("plugin", "auth_plugin", "psk_file")
"""The same, but only with ``per_listener_settings``."""
_PLUGINS: Final = ("plugin", "auth_plugin", "global_plugin", "plugin_load")
_OWN_PLUGIN: Final = re.compile(r"\bmosquitto_(password_file|acl_file|persist_sqlite)\.(so|dll|dylib)$")
_SHORT_KEYS: Final = {
    (False, False): "listen",
    (False, True): "tls",
    (True, False): "websocket",
    (True, True): "websocket_tls",
}


def _may_restrict_clients(line: ConfLine) -> bool:
    """Whether a listener might be more open without this line, which cannot be translated."""
    if (
        line.is_used
        or line.option in _TRANSLATED
        or _HARMLESS.fullmatch(line.option)
        or OF_BRIDGE.fullmatch(line.option)
    ):
        return False
    return first_word(line.value)[0] not in _HARMLESS_VALUES.get(line.option, ())


def _read_plugins(lines: list[ConfLine]) -> None:
    """Mosquitto 2.1 has plugins of its own in place of password_file, acl_file and persistence."""
    loaded: dict[str, ConfLine] = {}
    for index, line in enumerate(lines):
        if line.option in _PLUGINS and (own := _OWN_PLUGIN.search(line.value)):
            following = list(takewhile(lambda each: each.option not in _PLUGINS, lines[index + 1 :]))
            line.login_files = files(following, {f"plugin_opt_{own[1]}": own[1]} if own[1] in _LOGIN_FILES else {})
            line.is_used = all(line.login_files.values())
            loaded[first_word(line.value)[0]] = line
        elif line.option == "plugin_use" and (plugin := loaded.get(first_word(line.value)[0])):
            line.login_files, line.is_used = plugin.login_files, plugin.is_used


def _logins(lines: list[ConfLine]) -> ImportedTable:
    found = files(lines, _LOGIN_FILES)
    for key, file in (each for line in lines for each in line.login_files.items()):
        if found[key] not in ("", file):
            raise ValueError(f"it has more than one {key}: merge them")
        found[key] = file
    found["allow_anonymous"] = flag(lines, "listener_allow_anonymous", default=flag(lines, "allow_anonymous"))
    if found["allow_anonymous"] and not found["password_file"]:
        why = "without a password file, user names are not trusted, so the rules for anonymous clients apply"
        remark_on(lines, "acl_file", why)
    return found | {"auth": "" if found["allow_anonymous"] or found["password_file"] else "always"}


def _why_closed(guards: list[ConfLine]) -> str:
    options = ", ".join(dict.fromkeys(each.option for each in guards))
    return f"it might be more open without {options}, which dep2p lacks. If that is safe, import a copy without it"


def _has_ipv6() -> bool:
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:
        return False
    return True


def _address(lines: list[ConfLine]) -> str:
    port, host = first_word((take(lines, "listener", "port") or "1883").partition("#")[0])
    is_dual = not take(lines, "socket_domain") and _has_ipv6()
    host = host or first_word(take(lines, "bind_address"))[0] or ("::" if is_dual else "0.0.0.0")
    if not re.fullmatch("[1-9][0-9]{0,4}", port) or not re.fullmatch(
        r"localhost|[\d.]+|[\da-fA-F]*:[\da-fA-F:.]+", host
    ):
        raise ValueError("it needs a TCP port, and an IP address or none")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _tls(lines: list[ConfLine]) -> ImportedTable:
    tls = files(lines, _TLS_FILES)
    is_required, is_user = flag(lines, "require_certificate"), flag(lines, "use_identity_as_username")
    if is_user and not is_required:
        raise ValueError("use_identity_as_username needs require_certificate")
    if is_required and not any(tls.values()):
        raise ValueError("client certificates need a certfile and a keyfile")
    if not any(tls.values()):
        return {}
    authority = files(lines, {"cafile": "file"})["file"]
    if is_required and not authority:
        raise ValueError("client certificates need a cafile")
    return tls | {"tls_client_ca_file": authority if is_required else "", "tls_client_is_user": is_user}


def _listener(lines: list[ConfLine], common: list[ConfLine]) -> ImportedTable:
    """Return the table of a listener. Raises ``ValueError`` if it cannot be carried over."""
    if guards := list(filter(_may_restrict_clients, lines)):
        raise ValueError(_why_closed(guards))
    address, tls, prefix = _address(lines), _tls(lines), take(lines, "mount_point")
    protocol = first_word(take(lines, "protocol"))[0]
    if protocol not in ("", "mqtt", "websockets"):
        raise ValueError("its protocol is neither mqtt nor websockets")
    if not re.fullmatch(r"([^$+#][^+#]{0,126}/)?", prefix):
        raise ValueError("its mount_point must end with /, and not start with $")
    if protocol == "websockets":
        remark_on(lines, "protocol", "list the web pages that connect in origins")
    found: ImportedTable = {
        "address": address,
        "websocket": protocol == "websockets",
        "tls": bool(tls),
        "prefix": prefix,
    }
    found |= _logins(common + lines) | tls
    return found if tls or address.startswith(("127.", "localhost:", "[::1]:")) else found | {"allow_plain": True}


def _as_settings(tables: list[ImportedTable]) -> ImportedTable:
    """Use the short form for the listeners that fit into it together, and the list for the others."""
    short: ImportedTable = {}
    listed: dict[str, ImportedTable] = {}
    for table in tables:
        shared = dict(table)
        kind = _SHORT_KEYS[bool(shared.pop("websocket")), bool(shared.pop("tls"))]
        shared = {kind: shared.pop("address")} | shared
        if not shared["prefix"] and all(short.get(key, value) == value for key, value in shared.items()):
            short |= shared
            continue
        name = "port-" + str(table["address"]).rpartition(":")[2]
        name += f"-{len(listed)}" if name in listed else ""
        listed[name] = {"name": name, **{key: value for key, value in table.items() if value}}
    return {**(short or {"auth": "always"}), "listeners": list(listed.values())}


def import_listeners(lines: list[ConfLine]) -> ImportedTable:
    """Return the keys of [mqtt] for all listeners. Raises ConfigError."""
    _read_plugins(lines)
    own = (
        "listener",
        *_OF_LISTENER,
        *((*_OF_LOGINS, *_OF_OTHER_LOGINS) if flag(lines, "per_listener_settings") else ()),
    )
    groups = [[each for each in lines if each.option in ("port", "bind_address")]]
    common: list[ConfLine] = []
    for line in lines:
        if line.option == "listener":
            groups.append([])
        if line.option in own or _OF_ONE_LISTENER.fullmatch(line.option):
            groups[-1].append(line)
        elif line.option != "plugin_load":
            common.append(line)
    if guards := list(filter(_may_restrict_clients, common)):
        affected = [each for group in groups for each in group] + [each for each in common if each.option in _OF_LOGINS]
        leave_out(guards + affected, f"every listener is left out: {_why_closed(guards)}")
        return _as_settings([])
    has_default = any(each.option in ("port", "bind_address", *_OF_LISTENER) for each in groups[0])
    is_local_only = len(groups) == 1 and not has_default
    if is_local_only:  # Mosquitto then serves only this machine, by default without a login
        groups[0].append(ConfLine("", "listener", "1883 127.0.0.1"))
    elif not has_default:
        del groups[0]
    tables: list[ImportedTable] = []
    for group in groups:
        try:
            tables.append(_listener(group, common))
        except ConfigError:
            raise
        except ValueError as error:
            leave_out([each for each in group if each.place] or lines[:1], f"this listener is left out: {error}")
    if is_local_only and tables and not take(lines, "allow_anonymous"):
        del tables[0]["auth"]
    return _as_settings(tables)
