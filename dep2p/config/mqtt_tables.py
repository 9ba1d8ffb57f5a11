"""The tables in the lists of [mqtt]."""

from typing import Literal

from msgspec import Struct


class MqttListenerConfig(Struct, frozen=True, kw_only=True):
    """A listener with its own logins. It inherits none of these keys from [mqtt]."""

    name: str
    """Names it in the log, and in the logins of its users."""
    address: str
    """HOST:PORT, such as "127.0.0.1:1884"."""
    tls: bool = False
    """Use TLS."""
    websocket: bool = False
    """Use WebSocket."""
    prefix: str = ""
    """What its clients' topics start with for the rest of this site and in its ACL file, such as "guests/"."""
    allow_plain: bool = False
    """As in [mqtt]."""
    auth: Literal["auto", "always"] = "auto"
    """As in [mqtt]."""
    password_file: str = ""
    """As in [mqtt]."""
    acl_file: str = ""
    """As in [mqtt]."""
    allow_anonymous: bool = False
    """As in [mqtt]."""
    tls_cert_file: str = "auto"
    """As in [mqtt]."""
    tls_key_file: str = "auto"
    """As in [mqtt]."""
    tls_client_ca_file: str = ""
    """As in [mqtt]."""
    tls_client_is_user: bool = False
    """As in [mqtt]."""


class BridgeTopicConfig(Struct, frozen=True, kw_only=True):
    """Topics that cross a bridge. The first table that matches a message gives its topic on the other side."""

    filter: str
    """An MQTT filter, such as "sensors/#". With "", the two prefixes are whole topics."""
    direction: Literal["out", "in", "both"] = "out"
    """With "out", messages go to the other broker."""
    qos: int = 1
    """The highest QoS, 0 or 1. At 0, nothing waits during an outage."""
    local_prefix: str = ""
    """What precedes the filter at this site."""
    remote_prefix: str = ""
    """What precedes the filter on the other broker."""


class MqttBridgeConfig(Struct, frozen=True, kw_only=True):
    """A bridge to another broker. It inherits nothing from the bridge of [mqtt]."""

    name: str
    """Its session is `$bridge/NAME`. A new name drops the messages that wait."""
    address: str
    """HOST:PORT of the other broker."""
    topics: tuple[BridgeTopicConfig, ...]
    """What crosses."""
    scope: Literal["realm", "site"] = "realm"
    """With "site", it sends only the messages of this daemon's clients, and the topics that come in are local."""
    version: Literal["5", "3.1.1", "3.1"] = "5"
    """The version of MQTT."""
    try_private: bool = False
    """In MQTT 3, ask the other broker for no echo and for retain flags, as Mosquitto's bridges do."""
    clean_session: bool = False
    """Have the other broker keep nothing during an outage. Outgoing messages still wait here."""
    publishes_per_s: float = 0.0
    """The most that it sends; with 0, it slows down only when the other broker throttles it."""
    state_topic: str = ""
    """A topic with the retained message 1 while the bridge is up, and 0 otherwise."""
    state_is_local: bool = False
    """Publish the state only here, and not on the other broker."""
    client_id: str = ""
    """Its client id; "" derives one from the peer id and the name."""
    user: str = ""
    """Its user name."""
    password_file: str = ""
    """A file that contains only its password."""
    tls: bool = True
    """Use TLS, and verify the other broker's certificate and name."""
    alpn: str = ""
    """The protocol to ask for in the TLS handshake, which some brokers need on port 443."""
    ca_file: str = ""
    """Authorities in PEM, or a directory prepared with `openssl rehash`; "" means those of the system."""
    cert_file: str = ""
    """Its client certificate in PEM."""
    key_file: str = ""
    """Its private key in PEM; "" if the certificate's file has it."""
