"""The rules for the listeners of [mqtt]."""

import re
from pathlib import Path

from dep2p.config.mqtt import MqttConfig
from dep2p.config.mqtt_tables import MqttListenerConfig
from dep2p.daemon.http.certificate import ListenerCertificate
from dep2p.daemon.http.client_listeners import hosts_of, is_loopback
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.topics import parse_filter


def confined_names(config: MqttConfig) -> list[str]:
    """Return the native names and patterns of local_topics, and of what a site's own bridges publish.

    The other broker is the one route of those topics to and from other sites. Raises ConfigError.
    """
    texts = list(config.local_topics)
    for bridge in [each for each in config.bridges if each.scope == "site"]:
        texts += [each.local_prefix + each.filter for each in bridge.topics if each.direction != "out"]
        if bridge.state_topic and not bridge.state_topic.startswith("$SYS/"):
            texts.append(bridge.state_topic)
    return _native_names(texts, config.prefix, "local_topics")


def retained_names(config: MqttConfig) -> list[str]:
    """Return the native names and patterns of retained_topics. Raises ConfigError."""
    names = _native_names(list(config.retained_topics), config.prefix, "retained_topics")
    return [">"] if "#" in config.retained_topics else names  # programs also read values outside the prefix


def _native_names(texts: list[str], prefix: str, setting: str) -> list[str]:
    names: list[str] = []
    for text in texts:
        try:
            parsed = parse_filter(text)
        except MqttError as error:
            raise ConfigError(f'[mqtt] {setting}: {text!r}: {error}. Write it like "camera/#".') from None
        if parsed.is_shared:
            raise ConfigError(f"[mqtt] {setting}: {text!r} is a shared subscription. Give only its filter.")
        names += map(SitePrefix(prefix).name, parsed.names)
    return names


def listeners_of(config: MqttConfig) -> dict[str, MqttListenerConfig]:
    """Return all listeners by their keys. Those of the short form have no name, and no address if they are off."""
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
