"""MQTT sites on a network in memory, and a client that writes its packets without the server's codec."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import trio
import trio.testing

from dep2p.base.encoding.varint import encode_varint
from dep2p.config.loader import KEYS
from dep2p.config.mqtt import MqttConfig
from dep2p.config.values import from_toml
from dep2p.daemon.mqtt.server import MqttServer
from dep2p.daemon.tokens import TokenTable
from dep2p.errors import StoreError
from dep2p.storage.memory import MemoryStore
from dep2p.testing import open_nodes

QUIET_S = 0.3
"""Virtual seconds without a packet, after which none is expected."""
PERSISTENT = {"clean": False, "properties": b"\x11" + (86_400).to_bytes(4)}
_BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError)


def string(value):
    data = value.encode() if isinstance(value, str) else value
    return len(data).to_bytes(2) + data


def sized(data):
    return encode_varint(len(data)) + data


def packet(first, body=b""):
    return bytes([first]) + sized(body)


def split_sized(data):
    """Return the bytes that follow their length, and the rest; None if they are incomplete."""
    length = 0
    for index, byte in enumerate(data[:4]):
        length |= (byte & 127) << 7 * index
        if byte < 128:
            end = index + 1 + length
            return (data[index + 1 : end], data[end:]) if end <= len(data) else None
    return None


def connect_packet(client_id="", *, version=5, clean=True, keep_alive=0, properties=b"", **more):
    """``will`` is a topic and a payload; ``will_flags`` has its QoS and RETAIN as in CONNECT."""
    flags, tail = clean << 1, string(client_id)
    if will := more.get("will"):
        flags |= 4 | more.get("will_flags", 0)
        tail += (sized(more.get("will_properties", b"")) if version == 5 else b"") + b"".join(map(string, will))
    if password := more.get("password"):
        flags |= 0xC0
        tail += string(more.get("user", "user")) + string(password)
    head = string("MQIsdp" if version & 127 == 3 else "MQTT") + bytes([version, flags]) + keep_alive.to_bytes(2)
    return packet(0x10, head + (sized(properties) if version == 5 else b"") + tail)


class Received(NamedTuple):
    topic: str
    payload: bytes
    qos: int
    retain: bool
    dup: bool
    packet_id: bytes
    properties: bytes


class RawClient:
    def __init__(self, stream, version):
        self.stream, self.version = stream, version
        self.is_closed = False
        self._buffer, self._unread = b"", []

    def _properties(self, data):
        return sized(data) if self.version == 5 else b""

    async def send(self, data):
        with suppress(*_BROKEN):
            await self.stream.send_all(data)

    async def drop(self):
        await self.stream.aclose()
        await trio.sleep(QUIET_S)

    async def read(self, *kinds, wait_s=QUIET_S):
        """Return the first byte and the body of the next packet of these types; None if none comes."""
        with trio.move_on_after(wait_s):
            while True:
                for index, (first, _) in enumerate(self._unread):
                    if not kinds or first >> 4 in kinds:
                        return self._unread.pop(index)
                if found := split_sized(self._buffer[1:]):
                    self._unread.append((self._buffer[0], found[0]))
                    self._buffer = found[1]
                elif data := await self.stream.receive_some():
                    self._buffer += data
                else:
                    self.is_closed = True
                    break
        return None

    async def end_reason(self):
        """Wait for the server to close, and return the reason of its DISCONNECT, if it sent one."""
        last = await self.read(14, wait_s=5)
        await self.read(0, wait_s=5)
        assert self.is_closed
        return last and last[1][0]

    def publish_packet(self, topic, payload, qos=0, *, retain=False, properties=b"", packet_id=1):
        head = string(topic) + (packet_id.to_bytes(2) if qos else b"") + self._properties(properties)
        return packet(0x30 | qos << 1 | retain, head + payload)

    async def publish(self, topic, payload, qos=0, **options):
        """Return the reason of the acknowledgement; None without one."""
        await self.send(self.publish_packet(topic, payload, qos, **options))
        if (ack := await self.read(4, 5)) is None:
            return None
        if qos == 2 and len(ack[1]) == 2:
            await self.send(packet(0x62, ack[1]))
            assert await self.read(7) == (0x70, ack[1])
        return int.from_bytes(ack[1][2:3])

    async def subscribe(self, text, options=2, properties=b""):
        await self.send(packet(0x82, b"\0\7" + self._properties(properties) + string(text) + bytes([options])))
        code = (await self.read(9, wait_s=5))[1][-1]
        await trio.sleep(QUIET_S)
        return code

    async def unsubscribe(self, text):
        await self.send(packet(0xA2, b"\0\7" + self._properties(b"") + string(text)))
        return (await self.read(11))[1][2:]

    def parse(self, first, body):
        qos, end = first >> 1 & 3, 2 + int.from_bytes(body[:2])
        rest = body[end + 2 * bool(qos) :]
        properties, payload = split_sized(rest) if self.version == 5 else (b"", rest)
        flags = bool(first & 1), bool(first & 8)
        return Received(body[2:end].decode(), payload, qos, *flags, body[end : end + 2 * bool(qos)], properties)

    async def messages(self, *, ack=True, wait_s=QUIET_S):
        found = []
        while got := await self.read(3, 6, wait_s=wait_s):
            if got[0] == 0x62:
                await self.send(packet(0x70, got[1][:2]))
                continue
            found.append(message := self.parse(*got))
            if ack and message.qos:
                await self.send(packet(0x30 + 16 * message.qos, message.packet_id))
        return found

    async def payloads(self, **options):
        return [each.payload for each in await self.messages(**options)]


class FailingStore(MemoryStore):
    is_failing = False

    def commit(self, batch):
        if self.is_failing:
            raise StoreError("the disk has failed")
        super().commit(batch)


def mqtt_config(**settings):
    lists = {key: from_toml(KEYS["mqtt"][key], settings.get(key, ()), key) for key in ("listeners", "bridges")}
    return MqttConfig(**settings | lists)


class Site:
    """A node's MQTT server, whose store outlives `crash`."""

    def __init__(self, node, tokens=None, **settings):
        self.data_dir = Path()
        self.node, self.store, self._config = node, FailingStore(), mqtt_config(**settings)
        self.tokens = tokens or TokenTable(Path("/nonexistent/tokens.json"))

    @asynccontextmanager
    async def running(self):
        async with trio.open_nursery() as self._outer:
            await self.start()
            yield self
            self._outer.cancel_scope.cancel()

    async def start(self):
        self.store.is_failing = False
        self.server = MqttServer(self._config, self.node, self.tokens, self.data_dir, lambda _path: self.store)
        self._outer.start_soon(self._run)
        await trio.sleep(QUIET_S)

    async def _run(self):
        async with trio.open_nursery() as self._nursery:
            await self.server.run()

    async def crash(self):
        """Stop without another commit or packet."""
        self.store.is_failing = True
        self._nursery.cancel_scope.cancel()
        await trio.sleep(QUIET_S)

    async def restart(self):
        await self.crash()
        await self.start()

    def open(self, kind="listen", *, needs_token=False, is_lockstep=False):
        ours, theirs = trio.testing.lockstep_stream_pair() if is_lockstep else trio.testing.memory_stream_pair()
        self._nursery.start_soon(lambda: self.server.serve(theirs, "client:1", kind, needs_token=needs_token))
        return ours

    async def connect(self, client_id="", *, version=5, stream=None, **options):
        client = RawClient(stream or self.open(), version)
        await client.send(connect_packet(client_id, version=version, **options))
        _, client.connack = await client.read(2, wait_s=5)
        client.has_session, client.reason = client.connack[:2]
        return client

    async def subscriber(self, text, client_id="", *, options=2, **more):
        client = await self.connect(client_id, **more)
        assert await client.subscribe(text, options) == options & 3
        return client


@asynccontextmanager
async def open_sites(count=1, *, network=None, natives=0, **settings):
    """Yield sites of one realm, followed by nodes without a listener."""
    async with open_nodes(count + natives, network=network) as nodes, AsyncExitStack() as stack:
        sites = [await stack.enter_async_context(Site(node, **settings).running()) for node in nodes[:count]]
        await trio.sleep(5 if len(nodes) > 1 else 0)
        yield [*sites, *nodes[count:]]
