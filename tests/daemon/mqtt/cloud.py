"""A stand-in for a cloud broker, in memory, with the kinds of limits that AWS, Azure and HiveMQ have."""

from contextlib import asynccontextmanager, suppress
from math import inf
from unittest.mock import patch

import trio
import trio.testing
from paho.mqtt.client import topic_matches_sub

from dep2p.base.token_bucket import TokenBucket
from tests.daemon.mqtt.world import RawClient, packet, sized

CLOSE, IGNORE = "close", "ignore"


class StandInCloud:
    """It takes eight filters in a packet, ignores No Local, and knows no private bridges.

    ``judge`` answers each message with 0, a reason code, CLOSE or IGNORE. ``tls`` is the context of a server.
    """

    def __init__(self, judge=lambda _message: 0, limits=b"", tls=None):
        self.judge, self.limits, self.login_code, self._tls = judge, limits, 0, tls
        self.taken, self.filters, self.connects = [], {}, 0
        self.logins = []
        """The stream and the body of each CONNECT."""
        self._writing = trio.Lock()

    @property
    def payloads(self):
        return [each.payload for each in self.taken]

    @asynccontextmanager
    async def running(self):
        async def dial(_host, _port):
            ours, theirs = trio.testing.memory_stream_pair()
            if self._tls:
                theirs = trio.SSLStream(theirs, self._tls, server_side=True, https_compatible=True)
            nursery.start_soon(self._serve, RawClient(theirs, 5))
            return ours

        async with trio.open_nursery() as nursery:
            with patch("trio.open_tcp_stream", dial):
                yield self
            nursery.cancel_scope.cancel()

    def publish(self, topic, payload, properties=b""):
        for link, filters in self.filters.items():
            if any(topic_matches_sub(each, topic) for each in filters):
                link.unsent += link.publish_packet(topic, payload, 1, properties=properties)

    async def _serve(self, link):
        self.connects += 1
        self.filters[link], link.unsent = [], b""
        async with link.stream:
            with suppress(trio.BrokenResourceError):
                while (got := await link.read(wait_s=inf)) and (answer := self._answer(link, *got)) != CLOSE:
                    link.unsent += answer
                    await self.flush()
        del self.filters[link]

    async def flush(self):
        async with self._writing:
            for link in list(self.filters):
                data, link.unsent = link.unsent, b""
                await link.send(data)

    def _answer(self, link, first, body):
        if first == 0x10:
            self.logins.append((link.stream, body))
            link.version = body[6]
            code = 1 if link.version > 5 else self.login_code
            return packet(0x20, bytes([0, code]) + sized(self.limits) * (link.version == 5))
        if first == 0x82:
            return self._subscribe(link, body)
        if first >> 4 != 3:
            return packet(0xD0) * (first == 0xC0)
        message = link.parse(first, body)
        if (code := self.judge(message)) in (CLOSE, IGNORE):
            return CLOSE if code == CLOSE else b""
        if not code:
            self.taken.append(message)
            self.publish(message.topic, message.payload, message.properties)
        return packet(0x40, message.packet_id + bytes([code]) * bool(code)) * message.qos

    def _subscribe(self, link, body):
        head, filters = body[: 2 + (link.version == 5)], []
        rest = body[len(head) :]
        while rest:
            end = 2 + int.from_bytes(rest[:2])
            filters.append(rest[2:end].decode())
            rest = rest[end + 1 :]
        self.filters[link] += filters
        return CLOSE if len(filters) > 8 else packet(0x90, head + b"\1" * len(filters))


def rate_limit(answer, per_s=100):
    bucket = TokenBucket(per_s)
    return lambda _message: answer if bucket.take(trio.current_time()) else 0


def size_and_depth_limit(answer):
    return lambda message: answer if len(message.payload) > 131_072 or message.topic.count("/") > 7 else 0
