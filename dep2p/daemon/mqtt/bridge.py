"""The bridge to another broker: its settings, its session and its connection."""

import logging
import ssl
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

import trio

from dep2p.base.files.bounded_files import read_text
from dep2p.base.files.pem import load_authorities, load_certificate
from dep2p.base.seams import threads
from dep2p.config.mqtt import MqttConfig
from dep2p.config.validation import split_address
from dep2p.daemon.mqtt.connection import BROKEN, ListenerParts, MqttConnection
from dep2p.daemon.mqtt.realm_broker import RealmBroker
from dep2p.errors import ConfigError
from dep2p.protocols.delivery.sender import SLOWEST_BYTES_PER_S
from dep2p.protocols.mqtt.acl import AclRights, AclRule
from dep2p.protocols.mqtt.backlog import BacklogEntry
from dep2p.protocols.mqtt.bridge import BRIDGE_CLIENT_ID, BRIDGE_LOGIN, BridgeTerms, BridgeTranslator
from dep2p.protocols.mqtt.broker import ClientAccess
from dep2p.protocols.mqtt.encoder import encode_packet
from dep2p.protocols.mqtt.packets import PINGREQ, FilterOptions
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.protocols.mqtt.topics import parse_filter
from dep2p.protocols.rights.right_set import RightKind, overlap

_logger = logging.getLogger("dep2p.daemon.mqtt")
_HANDSHAKE_S: Final = 20.0
_RETRY_MAX_S: Final = 30.0
_LOGIN_BYTES_MAX: Final = 32_768
_OPTIONS: Final = FilterOptions(1, no_local=True, retain_as_published=True, retain_handling=1)


def _patterns(key: str, filters: tuple[str, ...], prefix: str) -> list[list[str]]:
    try:
        if any(parse_filter(prefix + each).is_shared or parse_filter(each).is_shared for each in filters):
            raise ConfigError(f"[mqtt] {key}: a bridge takes no shared subscription. Remove $share/NAME/.")
    except MqttError as error:
        raise ConfigError(f'[mqtt] {key}: {error}. Write it like "sensors/#".') from None
    return [name.split(".") for each in filters for name in parse_filter(each).names]


def _credentials(config: MqttConfig) -> tuple[ssl.SSLContext | None, str]:
    """Read the files, which may be renewed between two connections. Raises ``OSError``."""
    file = config.bridge_password_file
    password = read_text(Path(file).expanduser(), _LOGIN_BYTES_MAX).strip("\n") if file else ""
    if not config.bridge_tls:
        return None, password
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if config.bridge_ca_file:
        load_authorities(context, Path(config.bridge_ca_file).expanduser())
    else:
        context.load_default_certs()
    if cert := config.bridge_cert_file:
        load_certificate(context, Path(cert).expanduser(), Path(config.bridge_key_file or cert).expanduser())
    return context, password


def bridge_rights(config: MqttConfig) -> AclRights | None:
    """Check the bridge's settings, and return its rights; None if it is off. Raises ConfigError."""
    if not config.bridge:
        return None
    split_address(config.bridge, "[mqtt] bridge", port=8883)
    prefix = config.bridge_prefix
    if prefix and (not prefix.endswith("/") or "+" in prefix or "#" in prefix):
        raise ConfigError('[mqtt] bridge_prefix must end with / and have no wildcard. Write it like "farm/".')
    sent, taken = _patterns("bridge_out", config.bridge_out, prefix), _patterns("bridge_in", config.bridge_in, prefix)
    if not (sent or taken):
        raise ConfigError("[mqtt] bridge has no topics. Set bridge_out or bridge_in.")
    if config.bridge_version != "5" and any(overlap(*pair) for pair in product(sent, taken)):
        raise ConfigError("[mqtt] bridge_out and bridge_in overlap, so MQTT 3.1.1 would echo messages. Separate them.")
    if not config.bridge_tls and (config.bridge_ca_file or config.bridge_cert_file):
        raise ConfigError("[mqtt] bridge_tls is false, but the bridge has certificates. Remove one or the other.")
    try:
        _credentials(config)
    except OSError as error:
        raise ConfigError(f"[mqtt] bridge: {error}.") from None
    rules = [AclRule((RightKind.SUBSCRIBE,), each) for each in config.bridge_out]
    return AclRights(rules + [AclRule((RightKind.PUBLISH,), each) for each in config.bridge_in]).under(
        SitePrefix(config.prefix)
    )


class _BridgeStream:
    """The other broker as `ClientBytes`. It puts off the deadline of ``silence`` while a transfer makes progress."""

    def __init__(self, stream: trio.abc.Stream, translator: BridgeTranslator, silence: trio.CancelScope) -> None:
        self._stream = stream
        self._translator = translator
        self._silence = silence
        self._sending = trio.StrictFIFOLock()
        self.error: Exception | None = None

    async def receive_some(self, max_bytes: int, /) -> bytes:
        try:
            while data := await self._stream.receive_some(max_bytes):
                ours, answer = self._translator.inward(bytes(data))
                self._allow(1.5 * self._translator.keep_alive_s if self._translator.is_up else _HANDSHAKE_S)
                await self._send(answer)
                if ours:
                    return ours
        except (MqttError, trio.BrokenResourceError) as error:
            self.error = error
        return b""

    async def send_all(self, data: bytes, /) -> None:
        await self._send(self._translator.outward(data))

    def _allow(self, wait_s: float) -> None:
        self._silence.deadline = max(self._silence.deadline, trio.current_time() + wait_s)

    async def _send(self, data: bytes) -> None:
        if data:
            async with self._sending:
                self._allow(len(data) // SLOWEST_BYTES_PER_S)  # a ping waits behind it in the socket
                await self._stream.send_all(data)

    async def keep_alive(self) -> None:
        with suppress(*BROKEN):
            while True:
                await trio.sleep(self._translator.keep_alive_s / 2)
                await self._send(encode_packet(PINGREQ))

    async def aclose(self) -> None:
        await trio.aclose_forcefully(self._stream)


class MqttBridge:
    """Keeps the bridge of one realm's broker connected."""

    def __init__(self, config: MqttConfig, site: RealmBroker, parts: ListenerParts) -> None:
        self._config = config
        self._site = site
        self._parts = parts
        self._failure = ""
        self._filters = [site.broker.space.prefix.filter(each) for each in config.bridge_out]

    async def run(self) -> None:
        """Serve until cancelled. If the bridge is off, only delete the session of an earlier one."""
        broker, retry_s = self._site.broker, 1.0
        while (rights := broker.rights_of(BRIDGE_LOGIN)) is not None:
            started_at = trio.current_time()
            try:
                self._subscribe(ClientAccess(BRIDGE_LOGIN, rights))
                error = await self._connect()
            except (OSError, UnicodeError, MqttError, *BROKEN) as caught:
                error = caught
            except Exception as caught:  # the bridge must not stop the daemon
                _logger.exception("the MQTT bridge failed")
                error = caught
            broker.space.counts["bridge_connections_failed"] += 1
            failure = str(error.__cause__ or error) if isinstance(error, BROKEN) else str(error)
            if failure != self._failure:
                _logger.warning("the MQTT bridge to %s is down: %r", self._config.bridge, failure)
            self._failure = failure
            retry_s = 1.0 if trio.current_time() - started_at > _RETRY_MAX_S else min(2 * retry_s, _RETRY_MAX_S)
            await trio.sleep(retry_s)
        if (old := broker.sessions.get(BRIDGE_CLIENT_ID)) is not None and old.record.token == BRIDGE_LOGIN:
            broker.space.lose("messages_dropped_session_expired", broker.end(old, self._site.clock()))

    def _subscribe(self, access: ClientAccess) -> None:
        """Make the session match the settings, so that it collects messages even before the first connection."""
        broker, now = self._site.broker, self._site.clock()
        session, _ = broker.open(BRIDGE_CLIENT_ID, access, False, broker.limits.session_expiry_max_s, now)
        for text in [each for each in session.record.filters if each not in self._filters]:
            broker.unsubscribe(session, text)
        for text in self._filters:
            broker.catch_up(session, text, broker.subscribe(session, text, _OPTIONS), now)
        session.save()

    async def _connect(self) -> Exception:
        config = self._config
        host, port = split_address(config.bridge, "[mqtt] bridge")
        context, password = await threads.run_sync(_credentials, config)
        terms = BridgeTerms(
            is_v5=config.bridge_version == "5",
            client_id=config.bridge_client_id or f"dep2p{self._site.own[-18:]}",
            user=config.bridge_user,
            password=password,
            prefix=config.bridge_prefix,
            filters=config.bridge_in,
            packet_bytes_max=self._site.broker.limits.packet_bytes_max,
            is_sending=bool(self._filters),
        )
        translator = BridgeTranslator(terms, self._refused)
        with trio.move_on_after(_HANDSHAKE_S) as silence:
            async with await trio.open_tcp_stream(host, port) as socket:
                stream: trio.abc.Stream = socket
                if context is not None:
                    stream = trio.SSLStream(socket, context, server_hostname=host, https_compatible=True)
                await stream.send_all(translator.hello())
                return await self._converse(_BridgeStream(stream, translator, silence))
        return TimeoutError("no answer from the other broker")

    async def _converse(self, stream: _BridgeStream) -> Exception:
        connection = MqttConnection(
            self._site, self._parts, stream, self._config.bridge, needs_token=True, login=BRIDGE_LOGIN
        )
        error = None
        async with trio.open_nursery() as nursery:
            error = await connection.run(partial(self._connected, nursery, stream))
            nursery.cancel_scope.cancel()
        return stream.error or error or ConnectionError("the other broker closed the connection")

    def _connected(self, nursery: trio.Nursery, stream: _BridgeStream) -> None:
        self._failure = ""
        _logger.info("the MQTT bridge to %s is up", self._config.bridge)
        if self._config.bridge_version != "5" and self._filters:
            _logger.warning('MQTT 3.1.1 cannot report messages that the other broker denies: prefer bridge_version "5"')
        nursery.start_soon(stream.keep_alive)
        self._send_states()

    def _send_states(self) -> None:
        """Send the retained messages of QoS 0, which a session does not keep while it is away."""
        broker = self._site.broker
        session = broker.sessions[BRIDGE_CLIENT_ID]
        patterns = [name for text in self._filters for name in parse_filter(text).names]
        for name, message in dict(each for pattern in patterns for each in self._site.retained(pattern)).items():
            # Where messages go both ways, the other broker may have the later value.
            if not message.qos and session.may_read(name) and not session.rights.allows(RightKind.PUBLISH, name):
                session.deliver(BacklogEntry(message, 0, True), self._site.clock())

    def _refused(self, why: str) -> None:
        self._site.broker.space.counts["bridge_packets_refused"] += 1
        self._parts.on_refusal(BRIDGE_CLIENT_ID, MqttError(ReasonCode.NOT_AUTHORIZED, why))
