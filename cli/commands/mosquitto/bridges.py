"""Translates Mosquitto's bridges, with Mosquitto's defaults. Each serves only its site, as it did."""

import re
import socket
from typing import Final

from dep2p.base.text.host_port import join_host_port, split_host_port
from dep2p.cli.commands.mosquitto.lines import (
    ConfLine,
    ImportedTable,
    files,
    flag,
    leave_out,
    remark_on,
    take,
)
from dep2p.protocols.mqtt.acl import first_word
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.topics import parse_filter

OF_BRIDGE: Final = re.compile(
    "connection|address(es)?|topic|(remote_|local_)?(username|password|clientid)|bridge_.*|(local_)?cleansession"
    "|idle_timeout|keepalive_interval|notifications(_local_only)?|notification_topic|restart_timeout|round_robin"
    "|start_type|threshold|try_private"
)
_FILES: Final = {"bridge_cafile": "ca_file", "bridge_certfile": "cert_file", "bridge_keyfile": "key_file"}
_VERSIONS: Final = {"": "3.1.1", "mqttv31": "3.1", "mqttv311": "3.1.1", "mqttv50": "5"}


def _topic(line: ConfLine) -> ImportedTable | None:
    words = [each.strip('"') for each in re.findall(r'"[^"]*"|\S+', line.value)]
    comment = next((index for index, each in enumerate(words) if index and each.startswith("#")), len(words))
    text, way, qos, local, remote = (*words[:comment], *("", "out", "0", "", "")[comment:])[:5]
    way = way.lower()
    try:
        is_plain = not any(parse_filter(each + text).is_shared for each in (local, remote))
    except MqttError:
        is_plain = False
    if not is_plain or way not in ("in", "out", "both") or qos not in ("0", "1", "2"):
        leave_out([line], "this topic is left out: write FILTER [in|out|both [QOS [LOCAL REMOTE]]], without $share")
        return None
    if way != "out" and (local + text).startswith("$SYS/"):
        leave_out([line], "this topic is left out: a bridge cannot publish under $SYS here, so give it a local prefix")
        return None
    line.is_used, line.remark = True, "the bridge uses QoS 1" if qos == "2" else ""
    prefixes = {key: each for key, each in (("local_prefix", local), ("remote_prefix", remote)) if each}
    return {"filter": text, "direction": way, "qos": min(1, int(qos)), **prefixes}


def _address(lines: list[ConfLine]) -> str:
    address, others = first_word(take(lines, "address", "addresses").partition("#")[0])
    for option in ("address", "addresses") if others else ():
        remark_on(lines, option, "only the first address is used")
    host, port = split_host_port(address)
    return address and join_host_port(host, port or 1883)


def _tls(lines: list[ConfLine]) -> ImportedTable:
    found = files(lines, _FILES)
    if not found["ca_file"]:
        found |= files(lines, {"bridge_capath": "ca_file"})
    if not (flag(lines, "bridge_tls_use_os_certs") or any(found.values())):
        return {"tls": False}
    if flag(lines, "bridge_insecure"):
        remark_on(lines, "bridge_insecure", "the other broker's certificate must name its address", is_fatal=True)
    return found | {"tls": True, "alpn": take(lines, "bridge_alpn")}


def _bridge(lines: list[ConfLine], name: str, *, has_acl: bool) -> ImportedTable | None:
    options, address = {each.option for each in lines}, _address(lines)
    version = _VERSIONS.get(first_word(take(lines, "bridge_protocol_version"))[0])
    topics = [topic for each in lines if each.option == "topic" and (topic := _topic(each))]
    obstacles = {
        "the rights of its local_username would not apply": has_acl and "local_username" in options,
        "pre-shared keys are not supported": "bridge_psk" in options,
        "its bridge_protocol_version is unknown": version is None,
        "it has no address, or no topic that can be carried over": not (address and topics),
    }
    if why := next((text for text, applies in obstacles.items() if applies), ""):
        leave_out(lines, f"this bridge is left out: {why}")
        return None
    for option in ("password", "remote_password"):
        remark_on(
            lines, option, "put the password in a file, and name that in this bridge's password_file", is_fatal=True
        )
    if not flag(lines, "bridge_outgoing_retain", default=True):
        why = "retain flags are sent, also on the state topic, unless the other broker says in MQTT 5 that it has none"
        remark_on(lines, "bridge_outgoing_retain", why, is_fatal=True)
    client_id = take(lines, "remote_clientid", "clientid") or f"{socket.gethostname()}.{first_word(lines[0].value)[0]}"
    state_topic = take(lines, "notification_topic") or f"$SYS/broker/connection/{client_id}/state"
    found: ImportedTable = {
        "name": name,
        "address": address,
        "scope": "site",
        "version": version,
        "try_private": flag(lines, "try_private", default=True) and version != "5",
        "clean_session": flag(lines, "cleansession"),
        "client_id": client_id,
        "user": take(lines, "remote_username", "username"),
        "state_topic": state_topic if flag(lines, "notifications", default=True) else "",
        "state_is_local": flag(lines, "notifications_local_only"),
        **_tls(lines),
        "topics": topics,
    }
    return {key: value for key, value in found.items() if value or key == "tls"}


def import_bridges(lines: list[ConfLine]) -> list[ImportedTable]:
    """Return the tables of [[mqtt.bridges]]. Raises ConfigError."""
    groups: dict[str, list[ConfLine]] = {}
    group: list[ConfLine] = []
    for line in lines:
        if line.option == "connection":
            name = re.sub(r"[^A-Za-z0-9_.-]", "-", first_word(take([line], "connection"))[0])[:56]
            while name in groups:
                name += "-"
            group = groups[name] = [line]
        elif OF_BRIDGE.fullmatch(line.option):
            group.append(line)
    has_acl = any("acl_file" in each.option or "plugin" in each.option for each in lines)
    return [bridge for name, each in groups.items() if (bridge := _bridge(each, name, has_acl=has_acl))]
