"""Reads the MQTT listeners from the settings, and refuses settings of [mqtt] with which they must not start.

A listener is configured in one of two forms. The *short form* is one of the addresses ``listen``, ``tls``,
``websocket`` and ``websocket_tls`` in [mqtt], which share that section's logins and certificate. A *named* listener is
a table [[mqtt.listeners]] with its own. `listeners_of` gives both forms as one type.

`mqtt_certificates` is the check before a start. It opens no socket. It refuses logins that contradict each other, topic
filters that do not parse, and a listener without TLS outside loopback, unless ``allow_plain`` is set.
"""

import re
from pathlib import Path

from dep2p.config.mqtt import MqttConfig
from dep2p.config.mqtt_tables import MqttListenerConfig
from dep2p.daemon.http.certificate import ListenerCertificate
from dep2p.daemon.http.client_listeners import hosts_of, is_loopback
from dep2p.daemon.mqtt.topic_settings import confined_names, retained_names
from dep2p.errors import ConfigError


def listeners_of(config: MqttConfig) -> dict[str, MqttListenerConfig]:
    """Return all listeners by their keys. Those of the short form have no name, and no address if they are off.

    They also lack ``password_file``, ``acl_file``, ``allow_anonymous`` and ``prefix``: read those from [mqtt].
    """
    short = {
        key: MqttListenerConfig(
            name="",
            address=config.addresses.get(key, ""),
            tls=key.endswith("tls"),
            websocket=key.startswith("websocket"),
            allow_plain=config.allow_plain,
            auth=config.auth,
            tls_cert_file=config.tls_cert_file,
            tls_key_file=config.tls_key_file,
            tls_client_ca_file=config.tls_client_ca_file,
            tls_client_is_user=config.tls_client_is_user,
        )
        for key in ("listen", "tls", "websocket", "websocket_tls")
    }
    return short | {f"listeners.{each.name}": each for each in config.listeners}


def _check_logins(config: MqttConfig | MqttListenerConfig, where: str, *, has_tls: bool) -> None:
    if not re.fullmatch(r"([^$+#\0][^+#\0]{0,126}/)?", config.prefix):
        raise ConfigError(
            f"{where} prefix must end with /, have at most 128 characters, no wildcard and no leading $. "
            'Write it like "farm/".'
        )
    if config.allow_anonymous and config.auth == "always":
        raise ConfigError(f'{where} allow_anonymous contradicts auth = "always". Remove one of them.')
    if config.tls_client_is_user and not config.tls_client_ca_file:
        raise ConfigError(f"{where} tls_client_is_user needs tls_client_ca_file, the authority of the certificates.")
    if config.tls_client_ca_file and not has_tls:
        raise ConfigError(f"{where} tls_client_ca_file needs a listener with TLS. Set tls.")


def mqtt_certificates(config: MqttConfig, data_dir: Path) -> dict[str, ListenerCertificate]:
    """Check the listeners' settings, and return the certificates of those with TLS. Raises ConfigError."""
    _check_logins(config, "[mqtt]", has_tls=bool(config.tls or config.websocket_tls))
    for each in config.listeners:
        _check_logins(each, f"[mqtt] listeners.{each.name}:", has_tls=each.tls)
        if each.tls_cert_file != "auto" and not each.tls:
            raise ConfigError(f"[mqtt] listeners.{each.name}: it has a certificate, but no TLS. Set tls = true.")
    confined_names(config)
    retained_names(config)
    if config.failover_sites and not config.failover:
        raise ConfigError("[mqtt] failover_sites contradicts failover = false. Remove one of them.")
    listeners, found = listeners_of(config), dict[str, ListenerCertificate]()
    for key, host in hosts_of("mqtt", config.addresses).items():
        each = listeners[key]
        certificate = ListenerCertificate("mqtt", each.tls_cert_file, each.tls_key_file, data_dir)
        if each.tls:
            found[key] = certificate
        elif not (is_loopback(host) or each.allow_plain):
            raise ConfigError(
                f"[mqtt] {key}: {each.address} is not loopback, so tokens would travel unencrypted. Use tls"
                f"{'' if each.name else ' or websocket_tls'}, or set allow_plain = true."
            )
    return found
