"""The imported settings without tables, which is how scripts read them in `dep2p mqtt import --json`."""

from msgspec import convert

from dep2p.cli.commands.mosquitto.lines import ConfLine, ImportedTable
from dep2p.config.mqtt_tables import MqttBridgeConfig


def _short_form(bridge: MqttBridgeConfig, stated_ids: set[str]) -> ImportedTable:
    """It takes plain filters, with one remote prefix and no local one, and derives a client id from its node."""
    plain = [each for each in bridge.topics if each.filter and not each.local_prefix]
    if not plain:
        return {}
    topics = [each for each in plain if each.remote_prefix == plain[0].remote_prefix]
    found: ImportedTable = {
        "bridge": bridge.address,
        "bridge_out": [each.filter for each in topics if each.direction != "in"],
        "bridge_in": [each.filter for each in topics if each.direction != "out"],
        "bridge_prefix": plain[0].remote_prefix,
        "bridge_version": "5" if bridge.version == "5" else "3.1.1",
        "bridge_user": bridge.user,
        "bridge_client_id": bridge.client_id if bridge.client_id in stated_ids else "",
        "bridge_ca_file": bridge.ca_file,
        "bridge_cert_file": bridge.cert_file,
        "bridge_key_file": bridge.key_file,
    }
    return {key: value for key, value in found.items() if value} | {"bridge_tls": bridge.tls}


def flat_settings(section: ImportedTable, lines: list[ConfLine]) -> ImportedTable:
    """Leave the lists out, and give as much of the first bridge as the short form can hold."""
    flat = {key: value for key, value in section.items() if key not in ("listeners", "bridges")}
    bridges = convert(section.get("bridges", []), list[MqttBridgeConfig])
    stated_ids = {each.value for each in lines if each.option in ("remote_clientid", "clientid")}
    return flat | _short_form(bridges[0], stated_ids) if bridges else flat
