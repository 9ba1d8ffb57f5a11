"""The bridges of [mqtt], in the short form or in the list, and the rules for their settings."""

import socket
import ssl
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import ifaddr

from dep2p.base.files.bounded_files import read_text
from dep2p.base.files.pem import load_authorities, load_certificate
from dep2p.base.files.presence import is_dir
from dep2p.config.mqtt import MqttConfig
from dep2p.config.mqtt_tables import BridgeTopicConfig, MqttBridgeConfig
from dep2p.config.validation import split_address
from dep2p.daemon.http.client_listeners import is_loopback
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import AclRights, AclRule
from dep2p.protocols.mqtt.bridge import BRIDGE_CLIENT_ID, BRIDGE_LOGIN, ORIGIN_PREFIX
from dep2p.protocols.mqtt.bridge_topics import BridgeRule
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.topics import checked_name, parse_filter
from dep2p.protocols.rights.right_set import RightKind

_LOGIN_BYTES_MAX: Final = 32_768


class BridgeSettings:
    """The checked settings of one bridge. That of the short form has no name."""

    def __init__(self, config: MqttBridgeConfig, prefix: SitePrefix) -> None:
        """Raises ConfigError."""
        self.config = config
        self.login: str = BRIDGE_LOGIN + config.name
        self.session_id: str = f"{BRIDGE_CLIENT_ID}/{config.name}" if config.name else BRIDGE_CLIENT_ID
        self._where = f"[mqtt] bridges.{config.name}" if config.name else "[mqtt] bridge"
        host, port = split_address(config.address, self._where, port=8883)
        self.host: str = host
        self.port: int = port
        self.sent: tuple[BridgeRule, ...] = tuple(
            BridgeRule(each.local_prefix + each.filter, each.local_prefix, each.remote_prefix, each.qos)
            for each in config.topics
            if each.direction != "in"
        )
        incoming = [each for each in config.topics if each.direction != "out"]
        self.taken: tuple[BridgeRule, ...] = tuple(
            BridgeRule(each.remote_prefix + each.filter, each.remote_prefix, each.local_prefix, each.qos)
            for each in incoming
        )
        self._check(prefix)
        rules = [AclRule((RightKind.SUBSCRIBE,), each.filter) for each in self.sent]
        rules += [AclRule((RightKind.PUBLISH,), each.local_prefix + each.filter) for each in incoming]
        self.rights: AclRights = AclRights(rules).under(prefix)

    def _check(self, prefix: SitePrefix) -> None:
        config = self.config
        if not config.topics:
            raise ConfigError(
                f"{self._where} has no topics. Set {'topics' if config.name else 'bridge_out or bridge_in'}."
            )
        for topic in config.topics:
            self._check_topic(topic)
        if config.publishes_per_s < 0:
            raise ConfigError(f"{self._where}: publishes_per_s must be 0 (no limit) or more.")
        has_tls_settings = config.ca_file or config.cert_file or config.alpn
        if has_tls_settings and not config.tls:
            raise ConfigError(f"{self._where}: TLS is off, but it has certificates or alpn. Remove one or the other.")
        if not config.alpn.isascii() or len(config.alpn) > 255:
            raise ConfigError(f'{self._where}: alpn must be a short name in ASCII, such as "mqtt".')
        try:
            self.credentials()
            if config.state_topic:
                checked_name(prefix.filter(config.state_topic).encode())
        except OSError as error:
            raise ConfigError(f"{self._where}: {error}.") from None
        except MqttError as error:
            raise ConfigError(f'{self._where}: state_topic: {error}. Write it like "bridge/state".') from None

    def _check_topic(self, topic: BridgeTopicConfig) -> None:
        where = f"{self._where}: {topic.filter!r}"
        if topic.qos not in (0, 1):
            raise ConfigError(f"{where}: qos must be 0 or 1.")
        for prefix in (topic.local_prefix, topic.remote_prefix):
            if "+" in prefix or "#" in prefix:
                raise ConfigError(f'{where}: a prefix cannot have a wildcard. Write it like "farm/".')
            try:
                is_shared = parse_filter(prefix + topic.filter).is_shared
            except MqttError as error:
                raise ConfigError(f'{where}: {error}. Write it like "sensors/#".') from None
            if is_shared:
                raise ConfigError(f"{where}: a bridge takes no shared subscription. Remove $share/NAME/.")

    def origin(self) -> str:
        """Return the `MqttMessage.origin` of the other broker. On loopback, each machine has a broker of its own."""
        place = [self.host.lower().rstrip(".")]
        if is_loopback(self.host):
            place = [socket.gethostname()]
            with suppress(OSError):  # a sandbox may hide the interfaces
                place += sorted(str(ip.ip) for each in ifaddr.get_adapters() for ip in each.ips if ip.is_IPv4)
        return ORIGIN_PREFIX + sha256(f"{' '.join(place)}:{self.port}".encode()).hexdigest()[:12]

    def credentials(self) -> tuple[ssl.SSLContext | None, str]:
        """Read the files, which may be renewed between two connections. Raises ``OSError``."""
        config = self.config
        file = config.password_file
        password = read_text(Path(file).expanduser(), _LOGIN_BYTES_MAX).strip("\n") if file else ""
        if not config.tls:
            return None, password
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if not config.ca_file:
            context.load_default_certs()
        elif is_dir(authorities := Path(config.ca_file).expanduser()):
            context.load_verify_locations(capath=authorities)
        else:
            load_authorities(context, authorities)
        if cert := config.cert_file:
            load_certificate(context, Path(cert).expanduser(), Path(config.key_file or cert).expanduser())
        if config.alpn:
            context.set_alpn_protocols([config.alpn])
        return context, password


def _short_form(config: MqttConfig) -> MqttBridgeConfig:
    prefix = config.bridge_prefix
    if prefix and not prefix.endswith("/"):
        raise ConfigError('[mqtt] bridge_prefix must end with /. Write it like "farm/".')
    return MqttBridgeConfig(
        name="",
        address=config.bridge,
        topics=(
            *(BridgeTopicConfig(filter=each, direction="out", remote_prefix=prefix) for each in config.bridge_out),
            *(BridgeTopicConfig(filter=each, direction="in", remote_prefix=prefix) for each in config.bridge_in),
        ),
        version=config.bridge_version,
        client_id=config.bridge_client_id,
        user=config.bridge_user,
        password_file=config.bridge_password_file,
        tls=config.bridge_tls,
        ca_file=config.bridge_ca_file,
        cert_file=config.bridge_cert_file,
        key_file=config.bridge_key_file,
    )


def bridges_of(config: MqttConfig) -> list[BridgeSettings]:
    """Check and return all bridges. Raises ConfigError."""
    short = [_short_form(config)] if config.bridge else []
    return [BridgeSettings(each, SitePrefix(config.prefix)) for each in (*short, *config.bridges)]
