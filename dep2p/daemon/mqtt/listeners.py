"""The rules for the listeners of [mqtt]."""

import re
from pathlib import Path

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.http.certificate import ListenerCertificate
from dep2p.daemon.http.client_listeners import hosts_of, is_loopback
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.topics import parse_filter


def confined_names(config: MqttConfig) -> list[str]:
    """Return the native names and patterns of local_topics. Raises ConfigError."""
    names: list[str] = []
    for text in config.local_topics:
        try:
            parsed = parse_filter(text)
        except MqttError as error:
            raise ConfigError(f'[mqtt] local_topics: {text!r}: {error}. Write it like "camera/#".') from None
        if parsed.is_shared:
            raise ConfigError(f"[mqtt] local_topics: {text!r} is a shared subscription. Give only its filter.")
        names += map(SitePrefix(config.prefix).name, parsed.names)
    return names


def mqtt_certificate(config: MqttConfig, data_dir: Path) -> ListenerCertificate | None:
    """Check the listeners' settings, and return their certificate if they need one. Raises ConfigError."""
    if not re.fullmatch(r"([^$+#\0][^+#\0]{0,126}/)?", config.prefix):
        raise ConfigError(
            "[mqtt] prefix must end with /, have at most 128 characters, no wildcard and no leading $. "
            'Write it like "farm/".'
        )
    confined_names(config)
    certificate = ListenerCertificate("mqtt", config.tls_cert_file, config.tls_key_file, data_dir)
    if config.allow_anonymous and config.auth == "always":
        raise ConfigError('[mqtt] allow_anonymous contradicts auth = "always". Remove one of them.')
    if config.failover_sites and not config.failover:
        raise ConfigError("[mqtt] failover_sites contradicts failover = false. Remove one of them.")
    if config.tls_client_is_user and not config.tls_client_ca_file:
        raise ConfigError("[mqtt] tls_client_is_user needs tls_client_ca_file, the authority of the certificates.")
    if config.tls_client_ca_file and not (config.tls or config.websocket_tls):
        raise ConfigError("[mqtt] tls_client_ca_file needs a listener with TLS. Set tls or websocket_tls.")
    for kind, host in hosts_of("mqtt", config.addresses).items():
        if not (is_loopback(host) or kind.endswith("tls") or config.allow_plain):
            raise ConfigError(
                f"[mqtt] {kind}: {config.addresses[kind]} is not loopback, so tokens would travel unencrypted. Use tls "
                "or websocket_tls, or set allow_plain = true."
            )
    return certificate if config.tls or config.websocket_tls else None
