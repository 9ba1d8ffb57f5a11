"""Fuzz targets for the bytes of MQTT clients and of other sites."""

import random
from collections import Counter
from contextlib import suppress

import msgspec

from dep2p.base.topic_patterns import PatternSet
from dep2p.protocols.mqtt.backlog import BacklogEntry, BrokerSpace
from dep2p.protocols.mqtt.broker import ClientAccess, MqttBroker, MqttLimits
from dep2p.protocols.mqtt.conversation import MqttConversation
from dep2p.protocols.mqtt.dispatch import MqttDispatch
from dep2p.protocols.mqtt.failover import FailoverRules
from dep2p.protocols.mqtt.journal import encode_record
from dep2p.protocols.mqtt.outlet import Outlet
from dep2p.protocols.mqtt.packets import MqttMessage, Will
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.site import ListedSite, SiteInterest, SiteUpdate
from dep2p.protocols.rights.right_set import ALL_RIGHTS
from tests.daemon.mqtt.world import PERSISTENT, connect_packet, packet, sized, string
from tests.kinds.fuzz.engine import Target

_MEMORY_BYTES = 1 << 20
_PROPERTIES = b"\1\1\x08" + string("r") + b"\x26" + string("k") + string("v")
_SUBSCRIBER = connect_packet("c", will=("a/w", b"x"), **PERSISTENT) + packet(
    0x82, b"\0\1\2\x0b\1" + string("a/#") + b"\2" + string("$share/g/+") + b"\1"
)


class _OpenRealm:
    own = "own"

    def allows(self, *_):
        return True

    def seals(self, _name):
        return False

    def retained(self, *_, **_options):
        return ()

    is_leaf = is_confined = wants_copies = seals
    has_table = allows
    follow = keep_copy = publish_soon = wake = retained


class _NoEvents:
    def __getattr__(self, _name):
        return lambda *_: None


def _converse(pieces, meanwhile=lambda _broker: None):
    """Run one connection. All memory must be free once the session has expired."""
    space = BrokerSpace(_MEMORY_BYTES, _MEMORY_BYTES, Counter(), SitePrefix(), _NoEvents())
    limits = MqttLimits(packet_bytes_max=1_000, sessions_max=4, session_expiry_max_s=60)
    dispatch = MqttDispatch(space, _OpenRealm(), space.events, PatternSet())
    no_failover = FailoverRules((), None, lambda _login: b"", lambda _session: None)
    broker = MqttBroker(dispatch, limits, lambda *_: ALL_RIGHTS, no_failover, random.Random(0))
    outlet = Outlet(space, "", lambda: None)
    conversation = MqttConversation(broker, outlet, lambda _client_id: ClientAccess())
    for piece in pieces:
        if not outlet.is_closed:
            list(conversation.receive(piece, 0.0))
            assert conversation.decoder.buffered_bytes <= limits.packet_bytes_max
    meanwhile(broker)
    space.journal.take_changes()
    conversation.close(None, 0.0)
    broker.on_time(60.0)
    assert space.free_bytes + outlet.size_bytes == _MEMORY_BYTES


def _packets(data):
    _converse([data])
    _converse([data[at : at + 3] for at in range(0, len(data), 3)])


def _update(data):
    def receive(broker):
        broker.federation.use_hub("other")
        with suppress(MqttError):
            broker.federation.receive("other", update, 0.0)
            broker.federation.job_states("other", update)
        site = broker.federation.site("other")
        broker.federation.release_wills(site, 10.0, 0.0)
        for each in list(broker.federation.sites.values()):
            broker.federation.forget(each, 0.0)

    try:
        update = msgspec.msgpack.decode(data, type=SiteUpdate)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return
    _converse([_SUBSCRIBER], receive)


_MESSAGE = MqttMessage(b"a", b"x", 2, True, _PROPERTIES, 5.0, 7)
_UPDATE = SiteUpdate(
    *(1, 1, 1, 0.0, SiteInterest(["a.>", "b"], {"$share/g/+": 1})),
    jobs={"$share/g/+": [1]},
    sites={"leaf": ListedSite(True, True, SiteInterest(["a"], {"$share/g/+": 1}, hub="other"))},
    wills={7: Will(_MESSAGE, 1, 2)},
    entries=[(1, BacklogEntry(_MESSAGE, 2)), (2, BacklogEntry(_MESSAGE, 2, share="$share/g/+"))],
)
MQTT_TARGETS = {
    "mqtt-packets": Target(
        _packets,
        [
            _SUBSCRIBER
            + packet(0x35, string("a") + b"\0\1" + sized(_PROPERTIES + b"\x23\0\1\2\0\0\0\5") + b"x")
            + b"".join(packet(first, b"\0\1") for first in (0x62, 0x50, 0x70, 0x40))
            + packet(0xA2, b"\0\2\0" + string("a/#"))
            + packet(0xE0, b"\4\0"),
            connect_packet(version=4, password="p") + packet(0x30, string("a") + bytes(130)) + packet(0xC0),
        ],
        [f"protocols/mqtt/{name}.py" for name in ("decoder", "fields", "topics", "conversation", "session")],
    ),
    "mqtt-sites": Target(_update, [encode_record(_UPDATE)], ["protocols/mqtt/federation.py", "protocols/mqtt/site.py"]),
}
