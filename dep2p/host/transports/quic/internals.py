"""Every use of a private name of aioquic and of py-libp2p's QUIC classes.

Check this module, and run `make test-dependencies`, before you widen the range of either in pyproject.toml.
"""

# pyright: reportPrivateUsage=false

import copy
import time
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Protocol

import trio
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.congestion.base import QuicCongestionControl
from aioquic.quic.connection import NetworkAddress, QuicConnection, QuicNetworkPath, QuicReceiveContext
from aioquic.quic.events import StreamDataReceived
from aioquic.quic.exceptions import QuicError
from aioquic.quic.packet import QuicFrameType, QuicPacketType
from aioquic.quic.packet_builder import QuicDeliveryState, QuicPacketBuilder
from aioquic.quic.recovery import QuicPacketSpace
from aioquic.quic.stream import QuicStream, QuicStreamReceiver
from aioquic.tls import Context, Epoch
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID
from libp2p.transport.quic.connection import QUICConnection
from libp2p.transport.quic.listener import QUICListener, QUICPacketInfo, ServerQuicConnection
from libp2p.transport.quic.stream import QUICStream
from libp2p.transport.quic.transport import QUICTransport
from libp2p.transport.quic.utils import create_server_config_from_base, custom_quic_version_to_wire_format
from multiaddr import Multiaddr

from dep2p.errors import StreamClosedError
from dep2p.host.resources.host_scopes import circuit_window_bytes
from dep2p.host.resources.receiving import Held
from dep2p.host.resources.scopes import Account
from dep2p.host.transports.quic.certificate import without_expiry

PROBE_WAIT_MAX_S = 0.8
"""The cap on the exponential backoff of the probe timeout. A longer round trip overrides it."""


class TakeData(Protocol):
    """Takes data of a stream; ``end_stream``: nothing follows it."""

    async def __call__(self, data: bytes, end_stream: bool) -> None: ...


class TakeReset(Protocol):
    """Takes the code with which the peer has reset a stream."""

    async def __call__(self, error_code: int) -> None: ...


def aioquic_of(connection: QUICConnection) -> QuicConnection:
    """Return aioquic's connection under py-libp2p's."""
    return connection._quic


def server_configurations(transport: QUICTransport) -> dict[TProtocol, QuicConfiguration]:
    """Return the configurations for listening, by version."""
    return {version: one for version, one in transport._quic_configs.items() if version.endswith("_server")}


def remove_certificate_expiry(transport: QUICTransport) -> None:
    """Make the transport present a certificate that is valid on any clock, as a server and as a client."""
    own = transport.get_security_manager().tls_config
    assert isinstance(own.private_key, ec.EllipticCurvePrivateKey)
    own.certificate = without_expiry(own.certificate, own.private_key)
    transport._setup_quic_configurations()


def use_monotonic_clock(quic: QuicConnection) -> None:
    """Run a new connection on `time.monotonic`, whatever time its callers pass.

    py-libp2p passes the wall clock, whose jumps end connections as idle or stop their retransmissions. It also compares
    ``get_timer()`` with the wall clock, so that method converts; `timer_of` does not.
    """
    connect, receive, send, handle = quic.connect, quic.receive_datagram, quic.datagrams_to_send, quic.handle_timer

    def get_wall_timer() -> float | None:
        timer_s = timer_of(quic)
        return None if timer_s is None else timer_s - time.monotonic() + time.time()

    def connect_now(addr: NetworkAddress, now: float) -> None:
        connect(addr, time.monotonic())

    def receive_now(data: bytes, addr: NetworkAddress, now: float) -> None:
        # An IPv6 socket names senders with four fields. A client that dialed with two would see a second path.
        receive(data, addr[:2] if quic.configuration.is_client else addr, time.monotonic())

    def send_now(now: float) -> list[tuple[bytes, NetworkAddress]]:
        return send(time.monotonic())

    def handle_now(now: float) -> None:
        handle(time.monotonic())

    quic.get_timer = get_wall_timer  # type: ignore[method-assign]
    quic.connect = connect_now  # type: ignore[method-assign]
    quic.receive_datagram = receive_now  # type: ignore[method-assign]
    quic.datagrams_to_send = send_now  # type: ignore[method-assign]
    quic.handle_timer = handle_now  # type: ignore[method-assign]


def timer_of(quic: QuicConnection) -> float | None:
    """Return when the connection's next timer is due, by `time.monotonic`."""
    return type(quic).get_timer(quic)


def is_handshake_complete(quic: QuicConnection) -> bool:
    """Whether the handshake of aioquic's connection is over."""
    return quic._handshake_complete


def new_handshake(
    listener: QUICListener, version: int, original_destination_cid: bytes, retry_source_cid: bytes | None
) -> QuicConnection | None:
    """The server's side of a handshake; None for a QUIC version that is not spoken."""
    base = next(
        (one for name, one in listener._quic_configs.items() if custom_quic_version_to_wire_format(name) == version),
        None,
    )
    if base is None:
        return None
    quic = ServerQuicConnection(
        configuration=create_server_config_from_base(
            base_config=base, security_manager=listener._security_manager, transport_config=listener._config
        ),
        original_destination_connection_id=original_destination_cid,
        retry_source_connection_id=retry_source_cid,
    )
    use_monotonic_clock(quic)
    quic._replenish_connection_ids()
    quic._local_max_streams_uni.value = quic._local_max_streams_uni.sent = 0  # libp2p uses none
    return quic


async def register_handshake(
    listener: QUICListener, quic: QuicConnection, initial_cid: bytes, addr: tuple[str, int]
) -> bytes:
    """Route packets to a handshake by its own connection id, which is returned, and by the client's first one."""
    registry, cid = listener._registry, quic._host_cids[0].cid
    await registry.set_sequence_counter(cid, 0)
    await registry.register_pending(cid, quic, addr, 0)
    listener._pending_cid_by_quic_id[id(quic)] = cid
    await registry.register_initial_connection_id(initial_cid, quic, addr, 0)
    return cid


async def forget_handshake(listener: QUICListener, quic: QuicConnection, initial_cid: bytes) -> None:
    """Drop every trace of a handshake that came to nothing."""
    registry = listener._registry
    listener._pending_cid_by_quic_id.pop(id(quic), None)
    await registry.remove_initial_connection_id(initial_cid)
    registry._pending_created_at.pop(initial_cid, None)
    for each in quic._host_cids:
        await registry.remove_pending_connection(each.cid)
        await registry.remove_connection_id(each.cid)
        registry._connection_sequence_counters.pop(each.cid, None)


async def forget_initial_cid(listener: QUICListener, initial_cid: bytes) -> None:
    """The handshake is complete: the client uses the server's connection ids from now on."""
    await listener._registry.remove_initial_connection_id(initial_cid)
    listener._registry._pending_created_at.pop(initial_cid, None)


async def process_handshake(listener: QUICListener, quic: QuicConnection, addr: tuple[str, int], cid: bytes) -> None:
    """Let py-libp2p take the events of a handshake."""
    await listener._process_quic_events(quic, addr, cid)


async def repeat_handshake(listener: QUICListener, quic: QuicConnection, now_s: float) -> None:
    """Send again what the client has not acknowledged in time; py-libp2p runs no timer during a handshake.

    aioquic sends an unverified address no more than three times what came from it (RFC 9000, section 8.1).
    """
    timer_s = timer_of(quic)
    if timer_s is not None and timer_s <= now_s:
        quic.handle_timer(now_s)
        for datagram, addr in quic.datagrams_to_send(now_s):
            await send_datagrams(listener, [datagram], addr)


def bound_probe_wait(quic: QuicConnection) -> None:
    """Keep to `PROBE_WAIT_MAX_S`, so that a connection or a dial goes on soon after its path is back."""
    loss = quic._loss
    on_timeout = loss.on_loss_detection_timeout

    def on_bounded_timeout(*, now: float) -> None:
        on_timeout(now=now)
        while loss._pto_count > 1 and loss.get_probe_timeout() * 2**loss._pto_count > PROBE_WAIT_MAX_S:
            loss._pto_count -= 1

    loss.on_loss_detection_timeout = on_bounded_timeout  # type: ignore[method-assign]


async def forget_ended(listener: QUICListener) -> None:
    """Drop the accepted connections that have ended; py-libp2p tells only the first listener that it made itself."""
    for connection in [each for each in listener._conn_by_quic_id.values() if each.is_closed]:
        await listener._remove_connection_by_object(connection)


async def send_datagrams(listener: QUICListener, datagrams: Iterable[bytes], addr: tuple[str, int]) -> None:
    """Send from the listener's socket; a full or closed socket loses them, as any network may."""
    sock = listener._socket
    if sock is not None:
        for datagram in datagrams:
            with suppress(OSError):
                await sock.sendto(datagram, addr)


def registry_sizes(listener: QUICListener) -> list[int]:
    """Entries of each table that a handshake is in."""
    registry = listener._registry
    return [
        len(listener._pending_cid_by_quic_id),
        len(registry._initial_connection_ids),
        len(registry._pending),
        len(registry._pending_created_at),
        len(registry._connection_id_to_addr),
        len(registry._connection_id_sequences),
        len(registry._connection_sequence_counters),
    ]


def bound_connection_ids(listener: QUICListener, ids_max: int) -> None:
    """Let no connection have more than ``ids_max`` ids: py-libp2p takes each unknown one of a known address."""
    registry = listener._registry
    register = registry.register_new_connection_id_for_existing_conn

    async def bounded(
        new_connection_id: bytes, connection: QUICConnection, addr: tuple[str, int], sequence: int | None = None
    ) -> None:
        if registry._connection_cid_counts.get(connection, 0) < ids_max:
            await register(new_connection_id, connection, addr, sequence)

    registry.register_new_connection_id_for_existing_conn = bounded  # type: ignore[method-assign]


def completed_handshake(connection: QUICConnection) -> Context | None:
    """Return the TLS state, once the handshake is complete."""
    quic = connection._quic
    return quic.tls if quic._handshake_complete else None


def peer_certificates(tls: Context) -> tuple[x509.Certificate | None, list[x509.Certificate]]:
    """Return the certificate of the peer, and those that it sent with it."""
    return tls._peer_certificate, tls._peer_certificate_chain


def on_peer_close(connection: QUICConnection, peer_closed: Callable[[], None]) -> None:
    """Call ``peer_closed`` as soon as the peer says goodbye; from then on at each packet."""
    signal = connection._signal_activity

    def observed() -> None:
        signal()
        if connection._quic.closing_event is not None:
            peer_closed()

    connection._signal_activity = observed  # type: ignore[method-assign]


def on_packet(quic: QuicConnection, count: Callable[[int], None]) -> None:
    """Call ``count`` with the payload size of each decrypted packet. Anyone could forge a mere datagram."""
    handle = quic._payload_received

    def counted(context: QuicReceiveContext, plain: bytes) -> tuple[bool, bool]:
        count(len(plain))
        return handle(context, plain)

    quic._payload_received = counted  # type: ignore[method-assign]


def stream_bytes(connection: QUICConnection) -> dict[str, int]:
    """Return the bytes of all streams so far, as flow control counts them, under the names that yamux gives them."""
    return {"bytes_in": connection._quic._local_max_data.used, "bytes_out": connection._quic._remote_max_data_used}


async def say_goodbye(connection: QUICConnection) -> None:
    """Close aioquic's connection and send the end to the peer."""
    connection._quic.close()
    await connection._transmit()


def open_early(stream: QUICStream) -> None:
    """Announce a stream of ours to aioquic before it is written to. Raises StreamClosedError when it is finished
    already, because its connection ends at this moment."""
    try:
        stream._connection._quic.send_stream_data(int(stream.stream_id), b"")
    except QuicError as error:
        raise StreamClosedError(f"the connection is ending: {error}") from None


def take_over_receiving(stream: QUICStream) -> tuple[bytearray, bool]:
    """Return the buffer of received bytes, and whether the end has come."""
    return stream._receive_buffer, stream._read_closed


def replace_receivers(stream: QUICStream, take_data: TakeData, take_reset: TakeReset) -> None:
    """Pass data and resets to these two from now on."""
    stream.handle_data_received = take_data  # type: ignore[method-assign]
    stream.handle_reset = take_reset  # type: ignore[method-assign]


def _span_bytes(receiver: QuicStreamReceiver) -> int:
    """Return the bytes that wait behind a gap, with the gaps, which the peer may fill without a new grant."""
    return receiver._chunks[-1].stop - receiver.starting_offset() if receiver._chunks else 0


def held_by(quic: QuicConnection, connection: QUICConnection | None, streams_seen: int) -> Held:
    """Return what aioquic holds, and py-libp2p before its streams are accepted.

    Drops the rest of streams that have ended: aioquic keeps it until this node has ended its side. ``streams_seen``:
    how many streams the connection's account has.
    """
    waiting = ranges = 0
    for stream in quic._streams.values():
        receiver = stream.receiver
        if receiver._chunks:
            if receiver.is_finished:
                receiver._chunks.clear()
                continue
            waiting += _span_bytes(receiver)
            ranges += len(receiver._chunks)
    crypto = 0
    for stream in quic._crypto_streams.values():
        crypto += _span_bytes(stream.receiver)
        ranges += len(stream.receiver._chunks)
    for event in quic._events:
        if isinstance(event, StreamDataReceived):
            waiting += len(event.data)
    if connection is not None:
        for unaccepted in connection._stream_accept_queue:
            waiting += len(unaccepted._receive_buffer)
    return Held(waiting, crypto, ranges, max(0, len(quic._streams) - streams_seen))


def drop_held(quic: QuicConnection) -> None:
    """Release what aioquic holds of a connection that ends."""
    for stream in [*quic._streams.values(), *quic._crypto_streams.values()]:
        stream.receiver._chunks.clear()
    quic._events.clear()


_OPENING_BYTES = 16_384
"""A stream keeps its first window for this many bytes: it may turn out to be a circuit, and a window never shrinks."""


class GrantWindows(Protocol):
    """The windows that a connection grants."""

    @property
    def window_bytes(self) -> int: ...

    @property
    def stream_window_bytes(self) -> int: ...

    @property
    def circuits(self) -> Mapping[int, Account]:
        """The accounts of the streams that this node relays, by stream id. They get narrower windows."""
        ...

    def waiting_bytes(self) -> int:
        """Called after each datagram: bytes that have come and wait. When it raises, the datagram fails."""
        ...

    def unread_bytes(self, stream_id: int) -> int:
        """Bytes of a stream that have left aioquic and wait for their reader."""
        ...


def bound_receiving(quic: QuicConnection, windows: GrantWindows) -> None:
    """Grant what ``windows`` says beyond what was read, instead of a window that grows although nobody reads."""
    receive = quic.receive_datagram
    write_limits, write_stream_limits = quic._write_connection_limits, quic._write_stream_limits
    stream_window_bytes, circuits = windows.stream_window_bytes, windows.circuits

    def receive_and_check(data: bytes, addr: NetworkAddress, now: float) -> None:
        receive(data, addr, now)
        windows.waiting_bytes()

    def write_bounded(builder: QuicPacketBuilder, space: QuicPacketSpace) -> None:
        nonlocal stream_window_bytes
        stream_window_bytes = windows.stream_window_bytes  # once for each packet, before its streams
        limit, most = quic._local_max_data, windows.window_bytes
        used = limit.used
        if limit.value - used <= most // 2:
            limit.value = max(limit.value, used - windows.waiting_bytes() + most)
        write_limits(builder=builder, space=space)
        # aioquic looks at a stream's limit only after a frame has come, and a blocked peer sends none.
        for stream in quic._streams.values():
            highest = stream.receiver.highest_offset
            if highest > _OPENING_BYTES and stream.max_stream_data_local - highest <= stream_window_bytes // 2:
                quic._queue_stream(stream)

    def write_stream_bounded(builder: QuicPacketBuilder, space: QuicPacketSpace, stream: QuicStream) -> None:
        receiver, granted, most = stream.receiver, stream.max_stream_data_local, stream_window_bytes
        highest = receiver.highest_offset
        if circuits and (circuit := circuits.get(stream.stream_id or 0)) is not None:
            most = min(most, circuit_window_bytes(circuit))
        if highest > _OPENING_BYTES and not receiver.is_finished and granted - highest <= most // 2:
            read = receiver.starting_offset() - windows.unread_bytes(stream.stream_id or 0)
            stream.max_stream_data_local = max(granted, read + most)
        if stream.max_stream_data_local == stream.max_stream_data_local_sent:
            return
        stream.max_stream_data_local_window = 0  # or aioquic would raise the limit by itself
        write_stream_limits(builder=builder, space=space, stream=stream)

    quic._local_max_data_window = 0  # likewise
    quic.receive_datagram = receive_and_check  # type: ignore[method-assign]
    quic._write_connection_limits = write_bounded  # type: ignore[method-assign]
    quic._write_stream_limits = write_stream_bounded  # type: ignore[method-assign]


def unread_of(connection: QUICConnection, stream_id: int) -> int:
    """Return how many bytes of a stream wait in its buffer, which is also that of `take_over_receiving`."""
    stream = connection._streams.get(stream_id)
    return 0 if stream is None else len(stream._receive_buffer)


def acknowledged_of(connection: QUICConnection, stream_id: int) -> int:
    """Return how many bytes of a stream of ours the peer has acknowledged without a gap; 0 once aioquic has dropped
    it."""
    stream = connection._quic._streams.get(stream_id)
    return 0 if stream is None else stream.sender._buffer_start


class SharedSocketConnection(QUICConnection):
    """A dialed connection on the socket of a listener, which takes its datagrams (`receive_datagrams`)."""

    async def _initiate_connection(self) -> None:
        self._quic.connect(self._remote_addr, now=time.monotonic())
        await self._transmit()

    async def _client_packet_receiver(self) -> None:
        """Nothing: the listener reads the socket."""

    def has_id(self, connection_id: bytes) -> bool:
        """Whether the connection has given its peer this id to send to."""
        return any(each.cid == connection_id for each in self._quic._host_cids)

    @property
    def target(self) -> tuple[str, int]:
        """The address that was dialed."""
        return self._remote_addr


async def dial_from(
    listener: QUICListener | None,
    transport: QUICTransport,
    address: Multiaddr,
    target: tuple[str, int],
    peer: ID,
    made: Callable[[SharedSocketConnection], None],
) -> QUICConnection:
    """Dial from a listener's socket, or from a new one without a listener. Raises for any failure.

    ``made`` gets a connection on a listener's socket before its first datagram leaves.
    """
    configuration = copy.copy(transport._quic_configs[TProtocol("quic-v1_client")])
    configuration.is_client = True
    nursery, sock = transport._background_nursery, None if listener is None else listener._socket
    if nursery is None or (listener is not None and sock is None):
        raise StreamClosedError("the QUIC listener is closed")
    connection = (QUICConnection if sock is None else SharedSocketConnection)(
        quic_connection=QuicConnection(configuration=configuration),
        remote_addr=target,
        remote_peer_id=peer,
        local_peer_id=transport._peer_id,
        is_initiator=True,
        maddr=address,
        transport=transport,
        security_manager=transport._security_manager,
        listener_socket=sock,
    )
    use_monotonic_clock(connection._quic)
    bound_probe_wait(connection._quic)
    if isinstance(connection, SharedSocketConnection):
        made(connection)
    await connection.connect(nursery)  # which closes it when it fails
    return connection


async def transmit(connection: QUICConnection) -> None:
    """Send what aioquic has to say, such as a wider window."""
    await connection._transmit()


# The listener


class HookedListener(QUICListener):
    """py-libp2p's listener, with public names for the private methods that a subclass replaces."""

    @abstractmethod
    async def open_socket(self, host: str, port: int) -> trio.socket.SocketType:
        """Bind the UDP socket."""

    @abstractmethod
    async def receive_packets(self) -> None:
        """Read the socket until it is closed."""

    @abstractmethod
    async def on_initial_packet(
        self, data: bytes, addr: tuple[str, int], packet_info: QUICPacketInfo
    ) -> QuicConnection | None:
        """Begin a handshake for a packet that belongs to none, or return None."""

    @abstractmethod
    async def on_handshake_packet(
        self, quic_conn: QuicConnection, data: bytes, addr: tuple[str, int], destination_connection_id: bytes
    ) -> None:
        """Accept a packet of a handshake in progress; `continue_handshake` passes it to py-libp2p."""

    @abstractmethod
    async def run_timers(self) -> None:
        """Run beside py-libp2p's own clean-up, until cancelled."""

    async def _create_socket(self, host: str, port: int) -> trio.socket.SocketType:
        return await self.open_socket(host, port)

    async def _handle_incoming_packets(self) -> None:
        await self.receive_packets()

    async def _process_packet(self, data: bytes, addr: tuple[str, int]) -> None:
        await super()._process_packet(data, addr[:2])  # an IPv6 sender has four parts, and upstream reads two

    async def _handle_new_connection(
        self, data: bytes, addr: tuple[str, int], packet_info: QUICPacketInfo
    ) -> QuicConnection | None:
        return await self.on_initial_packet(data, addr, packet_info)

    async def _handle_pending_connection_packet(
        self, quic_conn: QuicConnection, data: bytes, addr: tuple[str, int], destination_connection_id: bytes
    ) -> None:
        await self.on_handshake_packet(quic_conn, data, addr, destination_connection_id)

    async def _periodic_cleanup_loop(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super()._periodic_cleanup_loop)
            await self.run_timers()


async def continue_handshake(
    listener: QUICListener, quic: QuicConnection, data: bytes, addr: tuple[str, int], cid: bytes
) -> None:
    """Let py-libp2p process a packet of a handshake in progress."""
    await QUICListener._handle_pending_connection_packet(listener, quic, data, addr, cid)


async def process_packet(listener: QUICListener, data: bytes, addr: tuple[str, int]) -> None:
    """Let py-libp2p route a datagram."""
    await listener._process_packet(data, addr)


def speaks_version(listener: QUICListener, version: int) -> bool:
    """Whether the listener speaks a QUIC version, given as on the wire."""
    return version in listener._supported_versions


async def send_version_negotiation(listener: QUICListener, addr: tuple[str, int], source_cid: bytes) -> None:
    """Tell a client which versions the listener speaks."""
    await listener._send_version_negotiation(addr, source_cid)


def is_listening(listener: QUICListener) -> bool:
    """Whether the listener runs and has its socket."""
    return listener._listening and listener._socket is not None


def connection_by_id(listener: QUICListener, cid: bytes) -> QUICConnection | None:
    """Return the established connection that has this id."""
    return listener._registry._connections.get(cid)


# Sockets and events


def socket_of(owner: QUICListener | QUICConnection) -> trio.socket.SocketType | None:
    """Return the UDP socket; None once it is closed."""
    return owner._socket


def has_events(connection: QUICConnection) -> bool:
    """Whether aioquic has events that py-libp2p has not taken."""
    return bool(connection._quic._events)


async def take_events(connection: QUICConnection) -> None:
    """Let py-libp2p take all events of aioquic, unless another task is at it; by itself it takes ten."""
    while connection._quic._events and await connection._process_quic_events_batched():
        pass


def signal_activity(connection: QUICConnection) -> None:
    """Tell the connection's loop that datagrams have come."""
    connection._signal_activity()


async def fail_connection(connection: QUICConnection, error: Exception) -> None:
    """End a connection for an error of its socket."""
    await connection._handle_connection_error(error)


# Sending


def take_over_sending(
    connection: QUICConnection,
    *,
    transmit: Callable[[], Awaitable[None]],
    run: Callable[[], Awaitable[None]],
    on_activity: Callable[[], None],
) -> None:
    """Replace how the connection sends, its loop of timers, and how that loop is woken."""
    connection._signal_activity()  # py-libp2p's loop wakes, looks for timers, and so becomes `run`
    vars(connection).update(_transmit=transmit, _handle_timer_events=run, _signal_activity=on_activity)


def try_write(quic: QuicConnection, stream: QUICStream, data: bytes) -> bool:
    """Give aioquic bytes of a stream. Return False, with nothing done, when the stream is full or has ended."""
    if stream._write_closed or not stream._backpressure_event.is_set():
        return False
    try:
        quic.send_stream_data(stream._stream_id, data)
    except ValueError, RuntimeError, AssertionError:  # the stream has ended, and its `write` says how
        return False
    stream._update_send_backpressure()
    return True


def refresh_backpressure(connection: QUICConnection) -> None:
    """Wake the writers whose streams have room again."""
    connection._refresh_send_backpressure()


def has_unsent_data(quic: QuicConnection) -> bool:
    """Whether any stream has bytes to send."""
    return not all(stream.sender.buffer_is_empty for stream in quic._streams.values())


def application_space(quic: QuicConnection) -> QuicPacketSpace:
    """Return the packet number space that is in use after the handshake."""
    return quic._spaces[Epoch.ONE_RTT]


def current_path(quic: QuicConnection) -> QuicNetworkPath:
    """Return the path on which the connection sends."""
    return quic._network_paths[0]


def probe_timeouts(quic: QuicConnection) -> int:
    """Return the number of probe timeouts in a row without an acknowledgement."""
    return quic._loss._pto_count


def set_ack_delay(quic: QuicConnection, delay_s: float) -> None:
    """Set how long a packet waits for its acknowledgement."""
    quic._ack_delay = delay_s


def replace_congestion_control(quic: QuicConnection, control: QuicCongestionControl) -> QuicCongestionControl:
    """Install a congestion control, and return the previous one."""
    previous, quic._loss._cc = quic._loss._cc, control
    return previous


# Path MTU


def datagram_size(quic: QuicConnection) -> int:
    """Return the size in bytes of the largest datagram that the connection builds."""
    return quic._max_datagram_size


def set_datagram_size(quic: QuicConnection, size_bytes: int) -> None:
    """Set `datagram_size`."""
    quic._max_datagram_size = size_bytes


def is_handshake_confirmed(quic: QuicConnection) -> bool:
    """Whether both ends know that the handshake is complete (RFC 9001, section 4.1.2)."""
    return quic._handshake_confirmed


def build_padded_ping(
    quic: QuicConnection, size_bytes: int, on_delivery: Callable[[QuicDeliveryState, float], None], now_s: float
) -> list[tuple[bytes, NetworkAddress]]:
    """Return a PING datagram of this size. ``on_delivery`` gets its outcome, and ``now_s``."""
    assert quic._version is not None
    builder = QuicPacketBuilder(
        host_cid=quic.host_cid,
        is_client=quic._is_client,
        max_datagram_size=size_bytes,
        packet_number=quic._packet_number,
        peer_cid=quic._peer_cid.cid,
        version=quic._version,
    )
    builder.start_packet(QuicPacketType.ONE_RTT, quic._cryptos[Epoch.ONE_RTT])
    frame = builder.start_frame(QuicFrameType.PING, handler=on_delivery, handler_args=(now_s,))
    frame.push_bytes(bytes(builder.remaining_buffer_space))
    assert builder._packet is not None
    builder._packet.in_flight = False  # its loss is no sign of congestion (RFC 9000, section 14.4)
    return quic._flush_builder(builder, quic._network_paths[0], quic._peer_cid.cid, now_s)
