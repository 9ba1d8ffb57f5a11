"""The registration of this node's topics with nsqlookupd servers, over their restarts."""

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final
from urllib.parse import quote

import h11
import msgspec
import trio

from dep2p.base.text.host_port import join_host_port
from dep2p.config.validation import split_address
from dep2p.errors import ProtocolError
from dep2p.protocols.nsq.lookup import PING, NsqListing, PortNumber, Topics, encode_greeting, registration_commands
from dep2p.protocols.timing.backoff import Backoff

_logger = logging.getLogger("dep2p.daemon.nsq")
_PING_S: Final = 15.0
"""Seconds between two pings, as nsqd's."""
_ANSWER_S: Final = 5.0
_CHANNELS_S: Final = 1.0
_ANSWER_BYTES_MAX: Final = 65_536
_LOOK_S: Final = 0.25
_TOPICS_LOOKED_PER_S: Final = 2_000
"""A node with many topics checks for changes less often."""
_BACKOFF: Final = Backoff(first_s=0.25, max_s=_PING_S)
_FAILURES: Final = (OSError, trio.BrokenResourceError, trio.TooSlowError, ProtocolError, ValueError)


class _Greeted(msgspec.Struct):
    """The answer to IDENTIFY, as far as it is used."""

    http_port: PortNumber = 0


class _Channels(msgspec.Struct):
    channels: list[str]


_GREETED: Final = msgspec.json.Decoder(_Greeted)
_CHANNELS: Final = msgspec.json.Decoder(_Channels)


class LookupdRegistration:
    """The connection to one nsqlookupd, which forgets a node when its connection ends."""

    def __init__(self, address: str, own: Callable[[], NsqListing], counts: Counter[str]) -> None:
        self.address = address
        self.problem: str = "not connected yet"
        """The reason why the node is not registered; empty while it is."""
        self.scope: trio.CancelScope = trio.CancelScope()
        self._pause: trio.CancelScope = trio.CancelScope()
        """The wait until the next check for changes."""
        self._host, self._port = split_address(address, "[nsq] lookupd")
        self._http_port = 0
        self._is_small = True
        self._own = own
        self._counts = counts

    async def run(self) -> None:
        """Keep the node registered until `scope` is cancelled."""
        failures = 0
        with self.scope:
            while True:
                try:
                    with trio.fail_after(_ANSWER_S):
                        stream = await trio.open_tcp_stream(self._host, self._port)
                    async with stream:
                        await self._follow(stream)
                except (*_FAILURES, RecursionError) as error:
                    failures = failures + 1 if self.problem else 1
                    self.problem = str(error) or "no answer in time"
                    self._counts["lookupd_failures"] += 1
                    if failures == 1:
                        fields = {"address": self.address, "reason": self.problem}
                        _logger.warning("not registered with an nsqlookupd; retrying", extra=fields)
                await trio.sleep(_BACKOFF.after(failures))

    async def _follow(self, stream: trio.SocketStream) -> None:
        greeted = await _ask(stream, encode_greeting(self._own().address))
        self._http_port = 0 if greeted == b"OK" else _GREETED.decode(greeted).http_port
        registered: Topics = {}
        pinged_s = trio.current_time()
        while True:
            topics = self._own().topics
            self._pause = trio.move_on_after(min(_PING_S, max(_LOOK_S, len(topics) / _TOPICS_LOOKED_PER_S)))
            self._is_small = len(topics) <= _LOOK_S * _TOPICS_LOOKED_PER_S
            for command in registration_commands(registered, topics) if topics != registered else ():
                await _ask(stream, command)
            registered = topics
            if self.problem:
                self.problem = ""
                _logger.info("registered with an nsqlookupd", extra={"address": self.address, "topics": len(topics)})
            if trio.current_time() >= pinged_s + _PING_S:
                pinged_s = trio.current_time()
                await _ask(stream, PING)
            with self._pause:
                await stream.receive_some(1)  # it never speaks first
                raise ProtocolError("it closed the connection")

    def look_soon(self) -> None:
        """Check for changes at once, unless there are so many topics that a check is costly."""
        if self._is_small:
            self._pause.cancel()

    async def channels(self, topic: str) -> list[str]:
        """Ask for the channels that a topic has on other nodes; none when the nsqlookupd does not answer."""
        if self.problem or not self._http_port:
            return []
        try:
            with trio.fail_after(_CHANNELS_S):
                return _CHANNELS.decode(
                    await _get(self._host, self._http_port, f"/channels?topic={quote(topic)}")
                ).channels
        except (*_FAILURES, h11.ProtocolError, RecursionError) as error:
            self._counts["lookupd_failures"] += 1
            fields = {"address": self.address, "topic": topic, "reason": repr(error)}
            _logger.warning("an nsqlookupd did not list the channels of a new topic", extra=fields)
            return []


async def _get(host: str, port: int, target: str) -> bytes:
    """Return the body of a successful answer. Raises ProtocolError, and what h11 and the connection raise."""
    http, body = h11.Connection(h11.CLIENT), b""
    request = h11.Request(method="GET", target=target, headers=[("host", join_host_port(host, port))])
    async with await trio.open_tcp_stream(host, port) as stream:
        await stream.send_all(http.send(request) + http.send(h11.EndOfMessage()))
        while not isinstance(event := http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                http.receive_data(bytes(await stream.receive_some()))
            elif isinstance(event, h11.Response) and event.status_code != 200:
                raise ProtocolError(f"it answered with the status {event.status_code}")
            elif isinstance(event, h11.Data) and len(body := body + event.data) > _ANSWER_BYTES_MAX:
                raise ProtocolError(f"its answer is longer than {_ANSWER_BYTES_MAX} bytes")
    return body


class LookupdRegistrations:
    """The registrations with all nsqlookupd servers; their list may change at any time."""

    def __init__(self, addresses: Sequence[str], own: Callable[[], NsqListing], counts: Counter[str]) -> None:
        self.by_address: dict[str, LookupdRegistration] = {}
        self._own = own
        self._counts = counts
        self._nursery: trio.Nursery | None = None
        self.replace(addresses)

    def start(self, nursery: trio.Nursery) -> None:
        """Run the registrations, present and later ones, in that nursery."""
        self._nursery = nursery
        for each in self.by_address.values():
            nursery.start_soon(each.run)

    def look_soon(self) -> None:
        """Note that a client has made a topic or a channel, which its readers may look up next."""
        for each in self.by_address.values():
            each.look_soon()

    def replace(self, addresses: Sequence[str]) -> None:
        """Register with these servers, and leave the others."""
        for address in [each for each in self.by_address if each not in addresses]:
            self.by_address.pop(address).scope.cancel()
        for address in addresses:
            if address not in self.by_address:
                made = self.by_address[address] = LookupdRegistration(address, self._own, self._counts)
                if self._nursery is not None:
                    self._nursery.start_soon(made.run)


async def _ask(stream: trio.SocketStream, command: bytes) -> bytes:
    with trio.fail_after(_ANSWER_S):
        await stream.send_all(command)
        size = int.from_bytes(await _read(stream, 4), "big")
        if size > _ANSWER_BYTES_MAX:
            raise ProtocolError("this is not the TCP port of an nsqlookupd, which is 4160 by default")
        answer = await _read(stream, size)
    if answer.startswith(b"E_"):
        raise ProtocolError(f"it answered {answer[:200]!r}")
    return answer


async def _read(stream: trio.SocketStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await stream.receive_some(size - len(data))
        if not more:
            raise ProtocolError("it closed the connection")
        data += more
    return data
