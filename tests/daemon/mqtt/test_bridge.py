"""The bridge's settings, and what it does with another broker's refusals."""

import pytest

from dep2p.config.mqtt import MqttConfig
from dep2p.daemon.mqtt.bridge import bridge_rights
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.bridge import BridgeTerms, BridgeTranslator
from dep2p.protocols.mqtt.reasons import MqttError
from tests.daemon.mqtt.world import packet, string

TERMS = BridgeTerms(is_v5=True, client_id="c", user="", password="", prefix="p/", filters=("a",), packet_bytes_max=99)
CONNACK = packet(0x20, b"\0\0\3\x13\0\5")


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"bridge": "mqtts://127.0.0.1"}, "HOST:PORT"),
        ({"bridge_out": ()}, "no topics"),
        ({"bridge_in": ("a#",)}, "wildcard"),
        ({"bridge_prefix": "farm"}, "end with /"),
        ({"bridge_in": ("+/b",), "bridge_version": "3.1.1"}, "overlap"),
        ({"bridge_password_file": "/nonexistent"}, "nonexistent"),
    ],
)
def test_wrong_settings_are_refused_with_their_cause(settings, cause):
    with pytest.raises(ConfigError, match=cause):
        bridge_rights(MqttConfig(**{"bridge": "127.0.0.1:1", "bridge_out": ("a/#",)} | settings))


def test_messages_wait_for_suback_and_refusals_are_reported():
    translator = BridgeTranslator(TERMS, (refusals := []).append)
    for byte in CONNACK:
        translator.inward(bytes([byte]))
    assert translator.keep_alive_s == 5
    assert not translator.outward(packet(0x32, string("b") + b"\0\1\0"))
    assert translator.inward(packet(0x90, b"\0\1\0\x87")) == (b"", packet(0x32, string("p/b") + b"\0\1\0"))
    translator.inward(packet(0x40, b"\0\1\x87"))
    assert ["NOT_AUTHORIZED" in each for each in refusals] == [True, True]


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (packet(0x20, b"\0\1"), "UNSUPPORTED_VERSION"),
        (b"HTTP/1.1 400" * 9, "not MQTT"),
        (CONNACK + packet(0x40, b"\0\1\x97"), "messages wait"),
        (CONNACK + b"\x30\x7f", "packet_bytes_max"),
    ],
)
def test_the_connection_ends_with_its_cause(data, cause):
    with pytest.raises(MqttError, match=cause):
        BridgeTranslator(TERMS, print).inward(data)
