"""The packets that clients send, and the message that they carry."""

from typing import Final

from msgspec import Struct

from dep2p.protocols.mqtt.fields import Properties

# The first byte of each packet: its type, and the flags that the standard fixes.
CONNECT: Final = 0x10
CONNACK: Final = 0x20
PUBLISH: Final = 0x30
PUBACK: Final = 0x40
PUBREC: Final = 0x50
PUBREL: Final = 0x62
PUBCOMP: Final = 0x70
SUBSCRIBE: Final = 0x82
SUBACK: Final = 0x90
UNSUBSCRIBE: Final = 0xA2
UNSUBACK: Final = 0xB0
PINGREQ: Final = 0xC0
PINGRESP: Final = 0xD0
DISCONNECT: Final = 0xE0
AUTH: Final = 0xF0

DUP: Final = 0x08
PACKET_ID_MAX: Final = 65_535


class MqttMessage(Struct, array_like=True, gc=False):
    """An application message. It is stored, and sent to other sites, with its fields in this order."""

    topic: bytes
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: bytes = b""
    """`Properties.forwarded`."""
    expires_at_s: float | None = None
    """Unix time."""
    will_id: int = 0
    """Identifies a will, which a site may get both in advance and when it is due. 0 for other messages."""
    is_sealed: bool = False
    """Whether it came from a site that seals its topic."""
    job_id: int = 0
    """Identifies a message of a shared subscription of which another site may have a copy. Otherwise 0."""
    origin: str = ""
    """Names the broker from which a bridge has brought it. No bridge takes it back there."""


class Will(Struct, array_like=True, frozen=True):
    """The message that is published when a client is lost."""

    message: MqttMessage
    delay_s: int = 0
    expiry_s: int | None = None


class ConnectPacket(Struct, frozen=True):
    """CONNECT."""

    client_id: str
    is_clean: bool
    keep_alive_s: int
    password: bytes | None
    will: Will | None
    properties: Properties
    user: str = ""


class PublishPacket(Struct, gc=False):
    """PUBLISH. Its topic is not checked yet."""

    message: MqttMessage
    packet_id: int
    properties: Properties
    is_duplicate: bool = False


class AckPacket(Struct, gc=False):
    """PUBACK, PUBREC, PUBREL or PUBCOMP."""

    kind: int
    packet_id: int
    reason: int = 0


class FilterOptions(Struct, array_like=True, frozen=True, gc=False):
    """The options of one subscription."""

    qos: int
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0
    identifier: int = 0

    @property
    def identifiers(self) -> tuple[int, ...]:
        """The subscription identifier, if there is one."""
        return (self.identifier,) if self.identifier else ()


class SubscribePacket(Struct, frozen=True):
    """SUBSCRIBE."""

    packet_id: int
    filters: list[tuple[str, FilterOptions]]


class UnsubscribePacket(Struct, frozen=True):
    """UNSUBSCRIBE."""

    packet_id: int
    filters: list[str]


class PingPacket(Struct, frozen=True):
    """PINGREQ."""


class DisconnectPacket(Struct, frozen=True):
    """DISCONNECT."""

    reason: int
    properties: Properties


ClientPacket = (
    ConnectPacket | PublishPacket | AckPacket | SubscribePacket | UnsubscribePacket | PingPacket | DisconnectPacket
)
