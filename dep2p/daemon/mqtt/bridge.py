"""A bridge to another broker: its session and its connection."""

import logging
import math
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.base.seams import threads
from dep2p.daemon.mqtt.bridge_settings import BridgeSettings
from dep2p.daemon.mqtt.connection import BROKEN, ListenerParts, MqttConnection
from dep2p.daemon.mqtt.realm_broker import RealmBroker
from dep2p.protocols.delivery.sender import SLOWEST_BYTES_PER_S
from dep2p.protocols.mqtt.backlog import BacklogEntry
from dep2p.protocols.mqtt.bridge import BRIDGE_LOGIN, BridgeTerms, BridgeTranslator
from dep2p.protocols.mqtt.bridge_flow import BridgeEnding, BridgeHistory
from dep2p.protocols.mqtt.bridge_topics import highest_qos
from dep2p.protocols.mqtt.broker import ClientAccess
from dep2p.protocols.mqtt.packets import PUBACK, AckPacket, FilterOptions, MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.protocols.mqtt.session import MqttSession
from dep2p.protocols.mqtt.set_aside import AsideMessage
from dep2p.protocols.mqtt.topics import is_local, parse_filter
from dep2p.protocols.rights.right_set import RightKind

_logger = logging.getLogger("dep2p.daemon.mqtt")
_HANDSHAKE_S: Final = 20.0
_RETRY_MAX_S: Final = 30.0
_OPTIONS: Final = FilterOptions(1, no_local=True, retain_as_published=True, retain_handling=1)


def end_removed_bridges(site: RealmBroker) -> None:
    """Delete the sessions of bridges that the settings no longer have."""
    broker = site.broker
    for session in list(broker.sessions.values()):
        if session.record.token.startswith(BRIDGE_LOGIN) and broker.rights_of(session.record.token) is None:
            broker.space.lose("messages_dropped_session_expired", broker.end(session, site.clock()))


class _BridgeStream:
    """The other broker as `ClientBytes`. It puts off the deadline of ``silence`` while a transfer makes progress."""

    def __init__(self, stream: trio.abc.Stream, translator: BridgeTranslator, silence: trio.CancelScope) -> None:
        self._stream = stream
        self._translator = translator
        self._silence = silence
        self._sending = trio.StrictFIFOLock()
        self._idle = trio.CancelScope()
        self.error: Exception | None = None

    async def receive_some(self, max_bytes: int, /) -> bytes:
        try:
            while data := await self._stream.receive_some(max_bytes):
                ours = self._translator.inward(bytes(data), trio.current_time())
                self._allow(1.5 * self._translator.keep_alive_s if self._translator.is_up else _HANDSHAKE_S)
                self._idle.cancel()
                if ours:
                    return ours
        except MqttError as error:
            self.error = error
            return b""
        except trio.BrokenResourceError as error:
            self.error = error
        self._translator.ending = BridgeEnding.CLOSED
        return b""

    async def send_all(self, data: bytes, /) -> None:
        acknowledgements = self._translator.outward(data, trio.current_time())
        self._idle.cancel()
        await self._send(acknowledgements)

    def _allow(self, wait_s: float) -> None:
        self._silence.deadline = max(self._silence.deadline, trio.current_time() + wait_s)

    async def _send(self, data: bytes) -> None:
        if data:
            async with self._sending:
                self._allow(len(data) // SLOWEST_BYTES_PER_S)  # a ping waits behind it in the socket
                await self._stream.send_all(data)

    async def send_due(self, connection: MqttConnection) -> None:
        """Send messages and pings when they are due, and end a connection that makes no progress."""
        try:
            with suppress(*BROKEN):  # the reader goes on to its end
                while self.error is None:
                    self._idle = trio.CancelScope()
                    await self._send(self._translator.take(trio.current_time()))
                    with self._idle:
                        await trio.sleep_until(self._translator.due_at)
        except MqttError as error:
            connection.close(error)

    async def aclose(self) -> None:
        await trio.aclose_forcefully(self._stream)


class MqttBridge:
    """Keeps one bridge connected. It is the `BridgeOwner` of its connections."""

    _session: MqttSession

    def __init__(self, settings: BridgeSettings, site: RealmBroker, parts: ListenerParts) -> None:
        self._settings = settings
        self._config = config = settings.config
        self._site = site
        self._broker = site.broker
        self._parts = parts
        self._origin = settings.origin()
        self._filters = {site.broker.space.prefix.filter(text): qos for text, qos in highest_qos(settings.sent).items()}
        self._is_private = config.try_private and config.version != "5"
        self._is_up: bool | None = None
        self._has_progress = False
        self._states_after = math.inf
        """The entry of the backlog after which the retained messages are due."""
        self._states_qos = 1
        self.history: BridgeHistory = BridgeHistory(config.publishes_per_s or math.inf)
        self.failure: str = ""
        """Why it is down."""

    async def run(self) -> None:
        """Serve until cancelled."""
        if self._config.version != "5" and self._filters:
            _logger.warning('MQTT 3 cannot report messages that the other broker denies: prefer version "5"')
        retry_s = 1.0
        while True:
            started_at, self._has_progress = trio.current_time(), False
            try:
                self._subscribe()
                self._publish_state(is_up=False)
                error = await self._connect()
            except (OSError, UnicodeError, MqttError, *BROKEN) as caught:
                error = caught
            except Exception as caught:  # the bridge must not stop the daemon
                _logger.exception("the MQTT bridge failed")
                error = caught
            self._publish_state(is_up=False)
            self._broker.space.counts["bridge_connections_failed"] += 1
            if (failure := _text_of(error)) != self.failure:
                _logger.warning("the MQTT bridge to %s is down: %r", self._config.address, failure)
            self.failure = failure
            has_worked = self._has_progress or trio.current_time() - started_at > _RETRY_MAX_S
            retry_s = 1.0 if has_worked else min(2 * retry_s, _RETRY_MAX_S)
            await trio.sleep(retry_s)

    def _subscribe(self) -> None:
        """Make the session match the settings, so that it collects messages even before the first connection."""
        broker, settings, now = self._broker, self._settings, self._site.clock()
        access, is_site_only = ClientAccess(settings.login, settings.rights), self._config.scope == "site"
        session, _ = broker.open(settings.session_id, access, False, broker.limits.session_expiry_max_s, now)
        self._session, record = session, session.record
        for text in [
            each for each in record.filters if each not in self._filters or record.is_site_only != is_site_only
        ]:
            broker.unsubscribe(session, text)
        record.origin, record.is_site_only = self._origin, is_site_only
        for text, qos in self._filters.items():
            is_new = bool(broker.subscribe(session, text, replace(_OPTIONS, qos=qos)))
            for message in self._retained(text).values() if is_new else ():
                session.deliver(BacklogEntry(message, min(message.qos, 1), True), now)
        session.save()
        if session.backlog.is_unread(session.backlog.floor + 1):  # for `dep2p outbox ls`
            self._site.store.want_page(session.key)

    def _retained(self, text: str) -> dict[str, MqttMessage]:
        read = self._site.retained_here if self._session.record.is_site_only else self._site.retained
        found = (each for pattern in parse_filter(text).names for each in read(pattern))
        return {name: message for name, message in found if self._session.may_read(name)}

    def _terms(self, password: str) -> BridgeTerms:
        config, own = self._config, self._site.own
        unique = sha256(f"{own}/{config.name}".encode()).hexdigest() if config.name else own
        return BridgeTerms(
            version=config.version,
            client_id=config.client_id or f"dep2p{unique[-18:]}",
            session_id=self._settings.session_id,
            user=config.user,
            password=password,
            sent=self._settings.sent,
            taken=self._settings.taken,
            packet_bytes_max=self._broker.limits.packet_bytes_max,
            plain_bytes_max=self._broker.space.backlog_bytes_max,
            is_private=self._is_private,
            is_clean=config.clean_session,
            state_topic="" if config.state_is_local else config.state_topic,
            ends=(config.address, config.scope, self._session.record.prefix),
        )

    async def _connect(self) -> Exception:
        host, port = self._settings.host, self._settings.port
        context, password = await threads.run_sync(self._settings.credentials)
        translator = BridgeTranslator(self._terms(password), self, self._session.record.remote_filters)
        error: Exception = TimeoutError("no answer from the other broker")
        with trio.move_on_after(_HANDSHAKE_S) as silence:
            async with await trio.open_tcp_stream(host, port) as socket:
                stream: trio.abc.Stream = socket
                if context is not None:
                    stream = trio.SSLStream(socket, context, server_hostname=host, https_compatible=True)
                    await stream.do_handshake()
                await self._forget_subscriptions()
                await stream.send_all(translator.hello())
                error = await self._converse(_BridgeStream(stream, translator, silence), translator)
        translator.flow.end(translator.ending, _text_of(error), trio.current_time())
        self._has_progress = translator.flow.has_progress
        self._is_private &= not translator.is_version_refused
        return error

    async def _forget_subscriptions(self) -> None:
        """A CONNECT may begin an empty session. If its answer were lost, the next would find that one present."""
        if self._session.record.remote_filters:
            self._session.record.remote_filters = []
            await self._site.store.wait(self._session.save())

    async def _converse(self, stream: _BridgeStream, translator: BridgeTranslator) -> Exception:
        connection = MqttConnection(
            self._site, self._parts, stream, self._config.address, needs_token=True, login=self._settings.login
        )

        def on_accepted(nursery: trio.Nursery) -> None:
            nursery.start_soon(stream.send_due, connection)
            self._states_qos = int(translator.takes_qos_1)
            self._connected()

        error = None
        async with trio.open_nursery() as nursery:
            error = await connection.run(partial(on_accepted, nursery))
            nursery.cancel_scope.cancel()
        return stream.error or error or ConnectionError("the other broker closed the connection")

    def _connected(self) -> None:
        if self._session.is_over:  # it has expired during the handshake
            self._subscribe()
            return
        self.failure = ""
        _logger.info("the MQTT bridge to %s is up", self._config.address)
        self._publish_state(is_up=True)
        self._states_after = self._session.backlog.last
        self._send_states()

    def _publish_state(self, *, is_up: bool) -> None:
        if not self._config.state_topic or is_up == self._is_up:
            return
        self._is_up = is_up
        message = MqttMessage(self._config.state_topic.encode(), b"%d" % is_up, 1, retain=True)
        self._broker.space.prefix.add(message)
        if is_local(name := self._broker.dispatch.table.route(message.topic).name):
            self._broker.sys_values[name] = message
        self._broker.dispatch.publish_for_client(replace(message, origin=self._origin), self._site.clock())

    def _send_states(self) -> None:
        """After the backlog, send the retained messages of QoS 0, which a session does not keep while it is away.

        They go at QoS 1, so that one which ends every connection is set aside like any other.
        """
        session = self._session
        if session.backlog.floor < self._states_after:
            return
        self._states_after = math.inf
        aside = self._broker.aside.messages.values()
        done = {(each.entry.message.topic, each.entry.message.payload) for each in aside if each.bridge == session.key}
        for text, qos in self._filters.items():
            for name, message in self._retained(text).items():
                # Where messages go both ways, the other broker may have the later value.
                is_due = not (message.qos and qos) and not session.rights.allows(RightKind.PUBLISH, name)
                if is_due and (message.topic, message.payload) not in done:
                    done.add((message.topic, message.payload))
                    session.deliver(BacklogEntry(message, self._states_qos, True), self._site.clock())

    def replay(self, entry: BacklogEntry) -> bool:
        """Append a message that was set aside, and return whether there was room."""
        session = self._broker.sessions.get(self._settings.session_id)
        if session is None or not session.backlog.has_room(entry.size_bytes):
            return False
        self.history.refused_topics.clear()
        message, now = entry.message, self._site.clock()
        if message.expires_at_s is not None and message.expires_at_s <= now:  # the operator wants it all the same
            message = replace(message, expires_at_s=None)
        session.deliver(replace(entry, message=message), now)
        return True

    # BridgeOwner

    def settle(self, packet_id: int, refusal: str) -> None:
        session = self._session
        if session.outlet is None or (seq := session.in_flight.get(packet_id)) is None:
            return
        entry = session.backlog.entries[seq]
        session.acknowledge(session.outlet, AckPacket(PUBACK, packet_id))
        if refusal:
            self._broker.aside.add(AsideMessage(session.key, entry, refusal))
            self.report(f"a message of {entry.message.topic.decode()!r} is set aside: {refusal}")
        session.send_backlog(self._site.clock())
        self._send_states()

    def keep_subscriptions(self, keys: list[bytes]) -> None:
        if keys != self._session.record.remote_filters:
            self._session.record.remote_filters = keys
            self._session.save()

    def report(self, why: str) -> None:
        self._broker.space.counts["bridge_packets_refused"] += 1
        self._parts.on_refusal(self._settings.session_id, MqttError(ReasonCode.UNSPECIFIED_ERROR, why))

    def lose(self, counter: str, qos: int) -> None:
        self._broker.space.lose(counter, qos=qos)


def _text_of(error: Exception) -> str:
    return str(error.__cause__ or error) if isinstance(error, BROKEN) else str(error)
