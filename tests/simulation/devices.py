"""Senders and readers that speak MQTT, without the server's codec. Their packet ids survive a crash."""

import math
from contextlib import asynccontextmanager

import trio

from tests.daemon.mqtt.world import RawClient, connect_packet, packet, string
from tests.simulation.history import body_of
from tests.simulation.programs import WINDOW, User

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK = range(1, 10)
PINGREQ, PINGRESP = 12, 13
_NEVER_EXPIRES = b"\x11\xff\xff\xff\xff"
_RECEIVE_MAXIMUM = b"\x21" + WINDOW.to_bytes(2)
_RETAINED_QOS_1_WILL = 0x28
_UNNOTICED_S = 2.0
_DUP, _FAILURE = 0x08, 0x80
_OWN_FILTER, _PLUGS, _LAST_PLUG = b"\0\1", b"\0\2", b"\0\3"
"""The packet ids of SUBSCRIBE."""


class MqttUser(User):
    """A subclass has ``_begin``, which follows CONNACK, and ``_take`` for each later packet."""

    password = None
    _streams = ()

    @property
    def _qos(self):
        return {"mqtt0": 0, "mqtt2": 2}.get(self.actor.kind, 1)

    @property
    def _no_properties(self):
        return b"\0" if self.actor.mqtt_version == 5 else b""

    def _subscribe(self, packet_id, texts):
        filters = b"".join(string(each) + bytes([self._qos]) for each in texts)
        self._write(packet(SUBSCRIBE << 4 | 2, packet_id + self._no_properties + filters))

    async def _greet(self):
        """Connect as a client, and return whether the broker has its session."""
        actor = self.actor
        options = {"password": self.password, "version": actor.mqtt_version, "properties": _RECEIVE_MAXIMUM}
        if actor.kind != "shared":  # a worker's session ends with its connection, so that others get its jobs
            options |= {"clean": False, "properties": _NEVER_EXPIRES + _RECEIVE_MAXIMUM}
        if actor.kind == "mqtt-device":
            options["will"] = actor.address.replace(".", "/"), body_of((actor.name, 0), 0)
            options["will_flags"] = _RETAINED_QOS_1_WILL
        await self._raw.send(connect_packet(actor.name, **options))
        if (answer := await self._raw.read(CONNACK, wait_s=30)) is None or answer[1][1]:
            raise ConnectionRefusedError(f"CONNACK: {answer}")
        return answer[1][0]

    async def _welcome(self):
        """Accept a bridge as its broker, and return whether it has been here before."""
        if await self._raw.read(CONNECT, wait_s=30) is None:
            raise ConnectionResetError("the bridge sent no CONNECT")
        has_session = self.is_ready.is_set()
        await self._raw.send(packet(CONNACK << 4, bytes([has_session, 0]) + self._no_properties))
        return has_session

    async def _connect(self):
        async with self._connection() as stream, trio.open_nursery() as nursery:
            self._raw = RawClient(stream, self.actor.mqtt_version)
            packets, unsent = trio.open_memory_channel(math.inf)
            self._write = packets.send_nowait
            has_session = await (self._welcome() if self.actor.is_bridged else self._greet())
            nursery.start_soon(self._write_all, unsent)
            self._begin(nursery, has_session=has_session)
            while got := await self._raw.read(wait_s=math.inf):
                first, body = got
                if first >> 4 == PINGREQ:
                    self._write(packet(PINGRESP << 4, b""))
                elif first >> 4 == SUBSCRIBE:
                    self._write(packet(SUBACK << 4, body[:2] + self._no_properties + b"\1"))
                else:
                    await self._take(first, body)
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def _connection(self):
        """The broker does not notice a short crash, as after a drop of Wi-Fi, so the next connection takes over."""
        site = self._next_machine()
        opening = self._world.bridge_stream if self.actor.is_bridged else self._world.mqtt_stream
        self._streams = [*self._streams, await opening(site)]
        if self.actor.is_roaming:
            self.note("connected", detail=site)
        try:
            yield self._streams[-1]
        finally:
            if not 0 < self._back_s - trio.current_time() < _UNNOTICED_S:
                await self._close_all()

    async def _close_all(self):
        while self._streams:
            await trio.aclose_forcefully(self._streams.pop())

    async def _stay_away(self):
        """A short crash may become a long one. These clients have no keepalive, so only a close tells the broker."""
        if self._streams and self._back_s - trio.current_time() >= _UNNOTICED_S:
            await self._close_all()
        await super()._stay_away()

    async def _write_all(self, unsent):
        async for data in unsent:
            await self._raw.send(data)


class MqttSender(MqttUser):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._in_flight = {}
        """For each packet id, its message and the packet to repeat."""
        self._has_room = trio.Event()

    def _begin(self, nursery, has_session):
        for packet_id, (message, data) in list(self._in_flight.items()):
            if not has_session:
                self._finish(packet_id)
            elif data[0] >> 4 == PUBLISH:
                self.note("resent", message)
                self._write(bytes([data[0] | _DUP]) + data[1:])
            else:
                self._write(data)
        if self.actor.kind == "mqtt-device":  # it replaces its will with QoS 0, as Tasmota does
            self._publish(0, qos=0)
        self.is_ready.set()
        nursery.start_soon(self._send_all)

    async def _send_all(self):
        async for size in self._sizes:
            self._publish(size, self._qos)
            self.unfinished -= not self._qos
            while len(self._in_flight) >= WINDOW:
                self._has_room = trio.Event()
                await self._has_room.wait()

    def _publish(self, size, qos):
        message, body = self._next(size)
        topic = self.actor.topic_of(message[1]).replace(".", "/")
        data = self._raw.publish_packet(topic, body, qos, retain=self.actor.is_retained, packet_id=message[1])
        if qos:
            self._in_flight[message[1].to_bytes(2)] = message, data
        self._write(data)

    def _finish(self, packet_id):
        del self._in_flight[packet_id]
        self.unfinished -= 1
        self._has_room.set()

    async def _take(self, first, body):
        kind, packet_id, reason = first >> 4, body[:2], int.from_bytes(body[2:3])
        if kind not in (PUBACK, PUBREC, PUBCOMP):
            return
        message = self._in_flight[packet_id][0]
        if kind != PUBCOMP:
            self.note("accepted" if reason < _FAILURE else "refused", message, reason or "")
        if kind == PUBREC and reason < _FAILURE:
            self._in_flight[packet_id] = message, (release := packet(PUBREL << 4 | 2, packet_id))
            self._write(release)
        else:
            self._finish(packet_id)


class MqttReader(MqttUser):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._unreleased = set()
        self._is_subscribed = False

    def _begin(self, _nursery, has_session):
        if has_session and self._is_subscribed:
            self.note("resumed")
            return
        if self.actor.is_bridged:  # the site's settings subscribe for it
            self._is_subscribed = True
            self._subscribed()
            return
        self._is_subscribed = False
        self._unreleased.clear()
        own = f"data/{self.actor.channel}/+"
        text = {"shared": f"$share/{self.actor.channel}/{own}", "mqtt-spy": "#"}.get(self.actor.kind, own)
        self._subscribe(_OWN_FILTER, [text])

    async def _take(self, first, body):
        kind = first >> 4
        if kind == SUBACK:
            if body[-1] >= _FAILURE:
                raise ConnectionRefusedError(f"SUBACK: {body}")
            self._is_subscribed = True
            self._subscribed()
        elif kind == PUBREL:
            self._unreleased.discard(body[:2])
            self._write(packet(PUBCOMP << 4, body[:2]))
        elif kind == PUBLISH:
            got = self._raw.parse(first, body)
            if got.qos < 2 or got.packet_id not in self._unreleased:
                await self._handle(got.payload)
            if got.qos == 2:
                self._unreleased.add(got.packet_id)
            if got.qos:
                self._write(packet((PUBACK if got.qos == 1 else PUBREC) << 4, got.packet_id))


class MqttResponder(MqttSender):
    """Sends a message for each request. Its device counts as subscribed from then on, even without SUBACK."""

    def __init__(self, users, *arguments):
        super().__init__(*arguments)
        self._users = users

    def _begin(self, nursery, has_session):
        self._subscribe(_OWN_FILTER, [f"ask/{self.actor.channel}"])
        super()._begin(nursery, has_session)

    async def _take(self, first, body):
        if first >> 4 == PUBLISH:
            self._users[self._raw.parse(first, body).payload.decode()].note_heard()
            self.send(1, 0)
        else:
            await super()._take(first, body)


class AskingDevice(MqttReader):
    """Subscribes and asks at once, as in paho's ``on_connect``. Its site has so many filters that updates list them."""

    _is_asking = False

    def _begin(self, nursery, has_session):
        if has_session and self._is_subscribed:
            super()._begin(nursery, has_session)
        else:
            self._is_subscribed = self._is_asking = False
            self._subscribe(_PLUGS, [f"data/plug-{number}/#" for number in range(13)])

    def note_heard(self):
        if self._is_asking:
            self._is_asking, self._is_subscribed = False, True
            self._subscribed()

    async def _take(self, first, body):
        if first >> 4 != SUBACK:
            await super()._take(first, body)
        elif body[:2] == _PLUGS:
            await trio.sleep(7)
            self._subscribe(_LAST_PLUG, ["data/last-plug/#"])  # the next update waits for the answer to this one
            await trio.sleep(0.02)
            self._is_asking = True
            super()._begin(None, has_session=False)
            self._write(self._raw.publish_packet(f"ask/{self.actor.channel}", self.actor.name.encode()))
        elif body[:2] == _OWN_FILTER:
            self.note_heard()
