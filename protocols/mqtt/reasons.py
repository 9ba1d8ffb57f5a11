"""The reason codes of MQTT 5 that this server sends, and the error that carries one."""

from enum import IntEnum
from typing import Final

from dep2p.errors.pickling import reduce_error

FIRST_FAILURE: Final = 0x80


class ReasonCode(IntEnum):
    """Section 2.4 of MQTT 5."""

    SUCCESS = 0x00
    NO_SUBSCRIPTION_EXISTED = 0x11
    UNSPECIFIED_ERROR = 0x80
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    UNSUPPORTED_VERSION = 0x84
    CLIENT_ID_INVALID = 0x85
    BAD_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    FILTER_INVALID = 0x8F
    TOPIC_INVALID = 0x90
    PACKET_ID_NOT_FOUND = 0x92
    RECEIVE_MAXIMUM_EXCEEDED = 0x93
    ALIAS_INVALID = 0x94
    PACKET_TOO_LARGE = 0x95
    QUOTA_EXCEEDED = 0x97
    ADMINISTRATIVE_ACTION = 0x98


RETURN_CODES: Final = {
    ReasonCode.SUCCESS: 0,
    ReasonCode.UNSUPPORTED_VERSION: 1,
    ReasonCode.CLIENT_ID_INVALID: 2,
    ReasonCode.SERVER_UNAVAILABLE: 3,
    ReasonCode.QUOTA_EXCEEDED: 3,
    ReasonCode.BAD_PASSWORD: 4,
    ReasonCode.NOT_AUTHORIZED: 5,
}
"""The CONNACK codes of MQTT 3.1.1. For other reasons, that version closes the connection without a packet."""


class MqttError(Exception):
    """A client's packet is refused."""

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_error(self)

    def __init__(self, reason: ReasonCode, text: str) -> None:
        super().__init__(text)
        self.reason = reason


def malformed(text: str) -> MqttError:
    """Return the error for a packet that cannot be parsed."""
    return MqttError(ReasonCode.MALFORMED_PACKET, text)


def violation(text: str) -> MqttError:
    """Return the error for a well-formed packet that the protocol forbids."""
    return MqttError(ReasonCode.PROTOCOL_ERROR, text)
