"""The calls that `Node` and `Client` share: each signature, default and docstring is written here, once.

A public method checks and encodes its arguments, then passes them to an abstract method of the same name with a leading
underscore. For calls that run for every message, that method returns an awaitable, so it adds no coroutine.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, NamedTuple, Unpack, overload

from dep2p.base.arguments import (
    WrongTypeError,
    check_decorated,
    check_handler,
    check_options,
    check_text,
    checked_by_subclasses,
    unchecked,
)
from dep2p.base.encoding.bodies import Payload, encode_message, encode_with_options
from dep2p.base.encoding.responses import (
    answer_decoder_of,
)
from dep2p.base.encoding.typed_handlers import Handler
from dep2p.base.handler_path import HandlerKind, Opening, handler_path
from dep2p.base.limits import HANDLER_CONCURRENCY, NOTIFY_CONCURRENCY
from dep2p.base.mistake_warnings import warn_of_assigned_callback, warn_of_text_flags, warn_once
from dep2p.calls.files.options import ReceiveFileOptions
from dep2p.calls.mqtt_hint import warn_of_mqtt_filter, warn_of_pattern_as_name
from dep2p.calls.realms import RealmChoice
from dep2p.calls.receipts import ReliablePublish
from dep2p.calls.topic_handlers import HandlingRules, TopicHandler
from dep2p.calls.topics import (
    BaseSubscription,
    PublishOptions,
    ReaderOptions,
    check_keep_seat,
)
from dep2p.calls.unentered import MustBeEntered
from dep2p.control.defaults import SEND_TIMEOUT_S
from dep2p.errors import Dep2pError, NoHandlerError, NotInRealmError
from dep2p.protocols.messaging.answers import GatherOptions
from dep2p.protocols.messaging.incoming import (
    IncomingRequest,
    Notification,
    Request,
    RequestOptions,
    SendOptions,
    check_timeouts,
)
from dep2p.protocols.services.options import AnyOptions, AnyStreamOptions, ServiceOptions, StreamOptions
from dep2p.topic_types import (
    BUFFER_BYTES,
    BUFFER_ITEMS,
    RETAINED_ONLY,
    Acknowledgement,
    CatchUp,
    CaughtUp,
    HistoryGap,
    HistoryOptions,
    OnFull,
    OnNoPeers,
    PublishedMany,
    PublishResult,
    RetainedMessages,
    RetainOptions,
    TopicHandlerOptions,
    TopicMessage,
    WaitFor,
    catch_up_of,
    check_retain,
    sealed_values_error,
)
from dep2p.types import Headers, PeerId
lazy from dep2p.calls.files.arrivals import received_files
lazy from dep2p.calls.files.folders.exclusions import Exclusions
lazy from dep2p.calls.files.sending import check_source, send_over
lazy from dep2p.calls.files.transfer import FileTransfer, TransferStream, check_progress, local_path, source_path
lazy from dep2p.calls.files.turns import line_of
lazy from dep2p.calls.state.access import ValueAccess, check_state_name
lazy from dep2p.calls.state.folders.following import FolderVersions, checked_sharers, followed_folder
lazy from dep2p.calls.state.folders.sharing import share
lazy from dep2p.calls.state.folders.status import read_status
lazy from dep2p.calls.state.folders.types import (
    FolderAccess,
    FolderProgress,
    FolderStatus,
    FolderVersion,
    Neighbourhood,
)
lazy from dep2p.calls.state.values import SharedValues
lazy from dep2p.control.replies import PeerSummary, RealmSummary
lazy from dep2p.protocols.messaging.file_transfer import PROTOCOL_NAME

RequestHandler = Callable[[Request], Awaitable[bytes]]
NotifyHandler = Callable[[Notification], Awaitable[None]]

_FOREIGN_OPTIONS: Final = {
    **dict.fromkeys(("cb", "callback", "handler"), 'decorate the handler with @client.on_message("topic")'),
    "queue": "subscribers with the same group= share the messages",
    "qos": "the publisher chooses, by publish() or publish_reliably()",
}
"""What to write in place of the options that `subscribe` has in NATS and paho."""


def _ignore(_progress: object) -> None:
    pass


class Broadcast(NamedTuple):
    """The receivers of a broadcast. Without ``peers``, they are all members that are up."""

    name: str
    peers: tuple[str, ...] | None
    concurrency: int
    realm: RealmChoice


class TopicChoice(NamedTuple):
    """A topic of a realm, or of the public network."""

    topic: str
    realm: RealmChoice
    public: bool


class Serving(NamedTuple):
    """The name that a handler serves, and its limits."""

    name: str
    realm: RealmChoice
    concurrency: int
    rate_per_s: float
    replace: bool = False


@checked_by_subclasses
class BaseNode[ReceiptT, StreamT: TransferStream, SubscriptionT, GatheringT, TopicPublishT: ReliablePublish](ABC):
    """A node as a program calls it: directly, or through the control API."""

    _opening: ClassVar[Opening] = "client"

    if not TYPE_CHECKING:  # with it, type checkers would allow any attribute

        def __setattr__(self, name: str, value: object) -> None:
            warn_of_assigned_callback(name)
            super().__setattr__(name, value)

    # Messaging

    @overload
    async def request(
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        response_type: None = None,
        realm: RealmChoice = None,
        **options: Unpack[RequestOptions],
    ) -> bytes: ...

    @overload
    async def request[T](
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        response_type: type[T],
        realm: RealmChoice = None,
        **options: Unpack[RequestOptions],
    ) -> T: ...

    @overload
    async def request(
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        response_type: object,
        realm: RealmChoice = None,
        **options: Unpack[RequestOptions],
    ) -> Any: ...

    @unchecked
    async def request(
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        response_type: object = None,
        realm: RealmChoice = None,
        **options: Unpack[RequestOptions],
    ) -> Any:
        """Send a request to a member and return its response: as bytes, or decoded and validated as ``response_type``.

        ``body`` is bytes, text, or a value that is sent as JSON (docs/howto/typed-payloads.md). ``timeout_s`` limits
        the total time of all attempts; its default is the node's ``request_timeout_s``. With
        ``response_type=Response[Order]``, the result also has the answer's headers.

        Raises InvalidBodyError for a body or a response that does not match the type that its receiver expects. Raises
        RequestTimeoutError, HandlerError, NoHandlerError, PeerNotFoundError, NotMemberError, NotInRealmError,
        MessageTooLargeError, RateLimitedError, OverloadedError, StreamClosedError, ProtocolError, RemoteError.
        """
        if "idempotent" in options:
            warn_of_text_flags("request", idempotent=options["idempotent"])
        if type(body) is not bytes or (options and not RequestOptions.__optional_keys__.issuperset(options)):
            body = encode_with_options(body, options)
            check_options("request", options, RequestOptions)
        if response_type is not None:
            decode = answer_decoder_of(response_type)
            return decode(await self._request_with_headers(peer, name, body, realm, options))
        answer = await self._request(peer, name, body, realm, options)
        return answer if type(answer) is bytes else bytes(answer)

    @abstractmethod
    async def notify(
        self, peer: str, name: str, body: Payload, *, headers: Headers | None = None, realm: RealmChoice = None
    ) -> None:
        """Node and client each define it in full, since one more call would slow a node's notify by 5 percent."""

    def stream(
        self,
        peer: str,
        name: str,
        body: bytes = b"",
        *,
        headers: Headers | None = None,
        realm: RealmChoice = None,
        open_timeout_s: float | None = None,
        idle_timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[StreamT]:
        """Open a two-way stream of items to a member; ``body`` is sent when the stream opens.

        Leaving the block sends the remaining items and the end of the stream; an exception aborts the stream. Raises
        the same errors as :meth:`request`.

        ``idle_timeout_s`` is how long either side waits for an item while nothing moves; without it, 10 s for the first
        item and 60 s for later ones. With either timeout, entering waits for a free handler, which is not idle time,
        and raises OverloadedError after ``open_timeout_s``: by default 30 s, or ``idle_timeout_s`` if that is longer.
        ``math.inf`` waits as long as the peer is alive.
        """
        check_timeouts(open_timeout_s, idle_timeout_s)
        timeouts = StreamOptions(open_timeout_s=open_timeout_s, idle_timeout_s=idle_timeout_s)
        return self._stream(peer, name, body, headers, realm, timeouts)

    async def broadcast_request(
        self,
        name: str,
        body: Payload,
        *,
        peers: Sequence[str] | None = None,
        concurrency: int = 16,
        realm: RealmChoice = None,
        **options: Unpack[RequestOptions],
    ) -> Mapping[PeerId, bytes | Dep2pError]:
        """Send a request to many peers, and return a result or an error for each.

        When ``peers`` is None, it goes to every member that is up. ``options`` are those of `request`: ``timeout_s``,
        ``idempotent``, ``headers``.
        """
        check_options("broadcast_request", options, RequestOptions)
        to = Broadcast(name, None if peers is None else tuple(peers), concurrency, realm)
        return await self._broadcast_request(to, encode_with_options(body, options), options)

    async def broadcast_notify(
        self,
        name: str,
        body: Payload,
        *,
        peers: Sequence[str] | None = None,
        concurrency: int = 16,
        headers: Headers | None = None,
        realm: RealmChoice = None,
    ) -> Mapping[PeerId, Dep2pError | None]:
        """Notify many peers (every member that is up when ``peers`` is None); return None or an error for each."""
        to = Broadcast(name, None if peers is None else tuple(peers), concurrency, realm)
        return await self._broadcast_notify(to, *encode_message(body, headers))

    @overload
    async def send(
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        reliable: Literal[True],
        realm: RealmChoice = None,
        **options: Unpack[SendOptions],
    ) -> ReceiptT: ...

    @overload
    async def send(
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        reliable: Literal[False] = False,
        realm: RealmChoice = None,
        **options: Unpack[SendOptions],
    ) -> None: ...

    @unchecked
    def send(
        self,
        peer: str,
        name: str,
        body: Payload,
        *,
        reliable: bool = False,
        realm: RealmChoice = None,
        **options: Unpack[SendOptions],
    ) -> Awaitable[ReceiptT | None]:
        """Send a message to the peer's notification handler ``name``. With ``reliable``, the peer handles it once, or
        the receipt says why not; the message expires after ``ttl_s`` seconds. A client requires ``reliable``.

        When this returns, a reliable message is in the node's outbox, which is on disk if the node has a data
        directory. Raises DeliveryQueueFullError (with ``wait`` False, after ``ttl_s``, or after five minutes for an
        absent peer), MessageTooLargeError, NotInRealmError, StoreError.
        A send that is not reliable raises the same errors as :meth:`notify`.
        """
        if type(reliable) is not bool or "wait" in options:
            warn_of_text_flags("send", reliable=reliable, wait=options.get("wait"))
        if options:
            check_options("send", options, SendOptions)
        if type(body) is not bytes:
            body = encode_with_options(body, options)
        if reliable:
            return self._send(peer, name, body, realm, options)
        if options.get("ttl_s") is not None:
            raise ValueError("ttl_s applies only to reliable messages: others are never stored")
        return self.notify(peer, name, body, headers=options.get("headers"), realm=realm)

    # Files

    async def send_file(
        self,
        peer: str,
        path: Path | str,
        *,
        name: str | None = None,
        realm: RealmChoice = None,
        timeout_s: float = SEND_TIMEOUT_S,
        progress: "Callable[[FileTransfer], object] | None" = None,
        exclude: str | Sequence[str] = (),
    ) -> "FileTransfer":
        """Send a file or a folder to a member that runs :meth:`receive_files` or ``dep2p stream receive``. Returns when
        the receiver has verified each file's SHA-256 and stored it.

        Only what is new or changed travels, and the result for a folder has its totals. An entry that cannot travel is
        skipped: the others arrive, and FileTransferError then lists it in ``skipped``. ``exclude`` leaves out the
        entries that match a pattern, such as ``*.log``, ``.git/`` or ``build/**/*.o``.

        ``name`` is the stream's name, if the receiver does not use the default. ``progress`` is a plain function that
        is called in the event loop, at the start and about every 2 MiB, or whenever a folder's totals change.

        An interrupted transfer continues by itself, and a relayed one moves to a direct path when that pays. The
        receiver takes four files at a time; further calls wait while one of them moves.

        Raises StreamClosedError if it cannot continue within ``timeout_s`` (60 s at most), and RequestTimeoutError if
        it stalls for ``timeout_s``; calling it again then sends only the rest. Also raises FileTransferError,
        NoHandlerError (the member is not receiving), ``OSError``, ``ValueError`` (the file's name is hidden,
        invalid or excluded), and as :meth:`stream`.
        """
        check_progress(progress)
        if not timeout_s > 0:
            raise ValueError(f"timeout_s is {timeout_s}: it must be above 0")
        source, stream_name = source_path(path), name or PROTOCOL_NAME
        check_source(source, exclusions := Exclusions(exclude))

        def open_stream(reached: PeerId | None, idle_s: float | None) -> AbstractAsyncContextManager[StreamT]:
            return self.stream(reached or peer, stream_name, realm=realm, idle_timeout_s=idle_s)

        line = line_of(self, peer, stream_name)
        try:
            return await line.send_in_turn(
                partial(send_over, open_stream, source, timeout_s, progress, line, exclusions), timeout_s
            )
        except NoHandlerError as error:
            remedy = "call receive_files() or run `dep2p stream receive` there"
            raise NoHandlerError(f"{peer} is not receiving files ({error}): {remedy}") from None

    def receive_files(
        self,
        directory: Path | str,
        *,
        name: str | None = None,
        realm: RealmChoice = None,
        progress: "Callable[[FileTransfer], object] | None" = None,
        **options: Unpack[ReceiveFileOptions],
    ) -> "AbstractAsyncContextManager[AsyncIterator[FileTransfer]]":
        """Store the files that members send while the block runs, and yield each once it is verified and on disk.

        The directory is created if needed. A sender chooses only a plain name in it. A transfer that fails is logged,
        and what arrived is kept for the sender's next attempt. A file that is sent twice is yielded twice. Senders wait
        while the loop is 1,024 single files behind, unless the block has never read it. ``name`` and ``progress`` are
        as for :meth:`send_file`.

        Of a folder, each new or changed file is yielded. Its sender does not wait for the loop.

        Files that an earlier run with the same directory, ``name`` and ``sender`` has not finished come first.

        Raises ``OSError`` for a directory that cannot be written and on Windows, PeerNotFoundError for an unknown
        ``sender``, and the errors of :meth:`accept`.
        """
        check_options("receive_files", options, ReceiveFileOptions)
        check_progress(progress)
        streams = self.accept(name or PROTOCOL_NAME, realm=realm)
        find = partial(self._member_named, realm=realm)
        receiving = received_files(streams, name or PROTOCOL_NAME, local_path(directory), options, progress, find)
        return MustBeEntered(self._hosted(receiving, "receive_files()"), "receive_files()")

    @abstractmethod
    async def _member_named(self, name: str, realm: RealmChoice) -> str:
        """Return the peer id for a name in a realm's ledger, or the name without one. Raises PeerNotFoundError."""

    def _hosted[T](self, block: AbstractAsyncContextManager[T], what: str) -> AbstractAsyncContextManager[T]:
        """Let another task leave a block that has tasks of its own, if the event loop allows that."""
        return block

    @abstractmethod
    def accept(self, name: str, *, realm: RealmChoice = None) -> AbstractAsyncContextManager[AsyncIterator[StreamT]]:
        """Yield the streams of a name that members open."""

    # Services

    @overload
    async def request_any(
        self,
        name: str,
        body: Payload,
        *,
        response_type: None = None,
        realm: RealmChoice = None,
        **options: Unpack[AnyOptions],
    ) -> bytes: ...

    @overload
    async def request_any[T](
        self,
        name: str,
        body: Payload,
        *,
        response_type: type[T],
        realm: RealmChoice = None,
        **options: Unpack[AnyOptions],
    ) -> T: ...

    @overload
    async def request_any(
        self,
        name: str,
        body: Payload,
        *,
        response_type: object,
        realm: RealmChoice = None,
        **options: Unpack[AnyOptions],
    ) -> Any: ...

    async def request_any(
        self,
        name: str,
        body: Payload,
        *,
        response_type: object = None,
        realm: RealmChoice = None,
        **options: Unpack[AnyOptions],
    ) -> Any:
        """Send a request to any member that offers the service ``name`` (possibly this node), and return the response.

        While no member offers it, the call waits for one, within ``timeout_s``, unless ``wait`` is False. ``body``
        and ``response_type`` are as for :meth:`request`.

        The node chooses a member based on its own requests in flight and on past response times. A request that was
        definitely not handled (no handler, no connection, the member is overloaded or about to stop) is retried on
        another member. An ``idempotent`` request is also retried after a timeout or a lost connection; while other
        members remain, each attempt gets half of the remaining time. ``group``, ``version`` and ``schema`` filter the
        offers.

        Raises ServiceNotFoundError (a NoHandlerError: no member offered it in time), ServiceUnavailableError,
        RequestTimeoutError, StreamClosedError (each says which members were tried), HandlerError (a member's handler
        failed: that counts as a response), MessageTooLargeError, NotInRealmError, or ``ValueError``.
        """
        check_options("request_any", options, AnyOptions)
        decode = bytes if response_type is None else answer_decoder_of(response_type)
        return decode(await self._request_any(name, encode_with_options(body, options), realm, options))

    def stream_any(
        self, name: str, body: bytes = b"", *, realm: RealmChoice = None, **options: Unpack[AnyStreamOptions]
    ) -> AbstractAsyncContextManager[StreamT]:
        """Open a :meth:`stream` to any member that offers the service ``name`` and has a free handler.

        Entering waits for one within ``open_timeout_s``, and ``stream.peer`` then says who it is. An open stream stays
        with its member: if that is lost, the stream raises StreamClosedError, and the program may open another.

        Raises ServiceNotFoundError (no member offered it in time), ServiceUnavailableError (none had a free handler in
        time), and the errors of :meth:`stream`.
        """
        check_options("stream_any", options, AnyStreamOptions)
        check_timeouts(options.get("open_timeout_s"), options.get("idle_timeout_s"))
        return self._stream_any(name, body, realm, options)

    # Pub/sub

    @unchecked
    async def publish(
        self,
        topic: str,
        body: Payload,
        *,
        wait: bool = True,
        on_no_peers: OnNoPeers = "error",
        headers: Headers | None = None,
        realm: RealmChoice = None,
        public: bool = False,
        **value: Unpack[RetainOptions],
    ) -> PublishResult:
        """Publish without joining the topic. The options and errors are those of a joined topic's `publish`.

        ``retain`` also makes the message the topic's value, for ``expiry_s`` seconds or until it is replaced. An empty
        body removes the value. The call then needs no subscriber, ignores ``wait`` and ``on_no_peers``, and returns
        when a keeper has committed the value. Raises QueueFullError at the keepers' limit, PeerNotFoundError when none
        is reachable, and StoreError when the message is published but no keeper has confirmed it.
        """
        if type(wait) is not bool or type(public) is not bool:
            warn_of_text_flags("publish", wait=wait, public=public)
        if type(body) is not bytes:
            if body is None and value.get("retain"):
                warn_once('publish() retains None as the JSON value null: to remove a retained value, publish b""')
            body, headers = encode_message(body, headers, public=public)
        if value:
            check_options("publish", value, RetainOptions, self.publish)
            retain, expiry_s = value.get("retain", False), value.get("expiry_s")
            if retain or expiry_s is not None:
                check_text(topic, "a topic name")
                check_retain(retain, expiry_s, public=public)
                return await self._retain(TopicChoice(topic, realm, False), body, headers, expiry_s)
        return await self._publish(topic, body, headers, PublishOptions(wait, on_no_peers), realm, public)

    async def retained(self, topic: str, *, realm: RealmChoice = None) -> RetainedMessages:
        """Return the retained values of a topic or pattern, sorted by topic.

        If no other keeper answers, they come from this node's copy, and the list's ``is_confirmed`` is False. Raises
        PeerNotFoundError if it has no copy of them either, and AccessDeniedError. Values that fail a check are left
        out, and `dep2p check` reports them.
        """
        warn_of_mqtt_filter(topic)
        return await self._read_retained(topic, realm, needs_all=False)

    async def _read_retained(self, topic: str, realm: RealmChoice, *, needs_all: bool) -> RetainedMessages:
        values: dict[str, TopicMessage] = {}
        reading = ReaderOptions(BUFFER_ITEMS, BUFFER_BYTES, "pause", None)
        async with self._subscribe(TopicChoice(topic, realm, False), reading, RETAINED_ONLY) as items:
            assert isinstance(items, BaseSubscription)
            async for item in items:
                if isinstance(item, CaughtUp):
                    found = RetainedMessages(values[name] for name in sorted(values) if values[name].body)
                    found.is_confirmed = item.is_confirmed
                    return found
                if isinstance(item, TopicMessage):
                    values[item.topic] = item
                elif needs_all and isinstance(item, HistoryGap) and item.is_sealed:
                    raise sealed_values_error(topic)
        raise NotInRealmError("this node left the realm while it read the retained values")

    async def publish_from(
        self,
        topic: str,
        messages: AsyncIterator[bytes],
        *,
        on_no_peers: OnNoPeers = "error",
        headers: Headers | None = None,
        realm: RealmChoice = None,
        public: bool = False,
    ) -> PublishedMany:
        """Publish messages in order, each as soon as ``messages`` yields it and as fast as they are accepted.

        Raises the same errors as :meth:`publish`; the messages before the one that failed have been published. An
        exception from ``messages`` also ends the call.
        """
        options = PublishOptions(wait=True, on_no_peers=on_no_peers)
        return await self._publish_from(TopicChoice(topic, realm, public), messages, headers, options)

    async def publish_reliably(
        self,
        topic: str,
        body: Payload,
        critical_peers: Sequence[str] | None = None,
        wait_for: WaitFor = "all",
        realm: RealmChoice = None,
        *,
        ttl_s: float | None = None,
        headers: Headers | None = None,
    ) -> TopicPublishT:
        """Publish without joining the topic, as a joined topic's `publish` does with ``reliable``."""
        by = Acknowledgement(critical_peers, wait_for, ttl_s)
        return await self._publish_reliably(TopicChoice(topic, realm, False), *encode_message(body, headers), by)

    def subscribe(
        self,
        topic: str,
        *,
        buffer_items: int = BUFFER_ITEMS,
        buffer_bytes: int = BUFFER_BYTES,
        on_full: OnFull = "drop_oldest",
        group: str | None = None,
        realm: RealmChoice = None,
        public: bool = False,
        **history: Unpack[HistoryOptions],
    ) -> AbstractAsyncContextManager[SubscriptionT]:
        """Join a topic and read it while the block runs. The options are those of a joined topic's `subscribe`. Raises
        NotInRealmError, TooManyTopicsError.

        In a realm, a pattern (``sensors.*.temp``, ``sensors.>``) receives the messages of every matching topic,
        including topics that appear later.

        With ``retained`` it also gets the retained value of each topic, marked by ``is_retained``, and then a
        :class:`CaughtUp`. Live messages arrive meanwhile, and while no keeper is up.

        With ``last``, ``since_s`` or ``durable`` (:class:`HistoryOptions`) it begins with history from a queue that
        captures the topics, and continues with live messages, without gaps or duplicates. It then ignores ``on_full``
        and drops nothing; a :class:`HistoryGap` says where history is missing. Raises NotCapturedError. When a later
        subscription takes over its durable name, it raises SubscriptionTakenError, which a client wraps in
        FeedEndedError.
        """
        if foreign := sorted(history.keys() & _FOREIGN_OPTIONS.keys()):
            advice = "; ".join(_FOREIGN_OPTIONS[name] for name in foreign)
            raise WrongTypeError(f"subscribe does not accept {', '.join(foreign)}: {advice}")
        catch_up = catch_up_of(history, group=group, public=public)
        keep_seat = history.get("keep_seat")
        check_keep_seat(keep_seat, group, catch_up, public=public)
        if not public:
            warn_of_mqtt_filter(topic)
        include_expired = history.get("include_expired", False)
        reading = ReaderOptions(buffer_items, buffer_bytes, on_full, group, keep_seat, include_expired)
        return self._expect_entry(self._subscribe(TopicChoice(topic, realm, public), reading, catch_up), topic)

    def _expect_entry(
        self, subscription: AbstractAsyncContextManager[SubscriptionT], topic: str
    ) -> AbstractAsyncContextManager[SubscriptionT]:
        return MustBeEntered(subscription, f"subscribe({topic!r})", may_wait=True)

    def watch_topic_peers(
        self, topic: str, *, realm: RealmChoice = None, public: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[frozenset[PeerId]]]:
        """Follow who reads a topic: yield the other members that subscribe, at once and then after each change.

        Each item is the whole set, which may be empty; changes within half a second can merge. A client also yields it
        after its daemon has restarted. Raises NotInRealmError.
        """
        if not public:
            warn_of_mqtt_filter(topic)
        return self._watch_topic_peers(TopicChoice(topic, realm, public))

    def gather(
        self, topic: str, body: Payload, *, realm: RealmChoice = None, **options: Unpack[GatherOptions]
    ) -> AbstractAsyncContextManager[GatheringT]:
        """Publish a message that asks its subscribers for answers, and yield them as they arrive: ``async with
        client.gather("inventory", b"screws", quorum=3, timeout_s=2) as answers: async for answer in answers``.

        The loop ends when ``quorum`` members have answered (by default there is no quorum) or after ``timeout_s``
        (default 2.0), counted from the call. ``answers.result()`` says who answered, and which known subscribers did
        not. Subscribers answer with `TopicMessage.reply`; only one answer per member counts. Programs on this node are
        asked, too.

        Entering raises what `publish` raises, including NoPeersSubscribedError; RequestTimeoutError when nothing could
        be published in time, OverloadedError above 256 concurrent gathers, ``ValueError``, NotInRealmError. The public
        network does not support answers.
        """
        check_options("gather", options, GatherOptions)
        return self._gather(topic, encode_with_options(body, options), realm, options)

    # Shared state

    @overload
    def values(self, name: str, *, realm: RealmChoice = None) -> "SharedValues[bytes]": ...

    @overload
    def values[T](self, name: str, value_type: type[T], *, realm: RealmChoice = None) -> "SharedValues[T]": ...

    @overload
    def values(self, name: str, value_type: object, *, realm: RealmChoice = None) -> "SharedValues[Any]": ...

    def values(self, name: str, value_type: object = bytes, *, realm: RealmChoice = None) -> "SharedValues[Any]":
        """Return the keys and values that the realm shares under a name: ``prices = client.values("prices", int)``.

        They are the retained values of ``NAME.>``, typed like bodies (docs/howto/state.md). Raises ``ValueError`` for a
        name with a dot, and ``TypeError`` for a type that JSON cannot be decoded to.
        """
        return SharedValues(self._value_access(realm), name, value_type)

    async def share_folder(
        self,
        name: str,
        path: Path | str,
        *,
        exclude: str | Sequence[str] = (),
        realm: RealmChoice = None,
        progress: "Callable[[FolderProgress], object] | None" = None,
    ) -> "FolderVersion":
        """Publish a folder, as it is now, as the new version of ``name`` (docs/howto/state.md). Returns when two
        followers have it, or one if no other answers. It waits for that without a limit.

        ``exclude`` is as for :meth:`send_file`. ``progress`` is a plain function that is called about twice a second.

        Raises ``ValueError`` for a folder without files or beyond the limits, and ``OSError``. FileTransferError names
        an entry that cannot travel or has changed meanwhile, or has the reason ``replaced`` after a later share. Also
        raises what :meth:`publish` does with ``retain``.
        """
        check_progress(progress, "FolderProgress")
        return await share(
            self._folder_access(name, realm), source_path(path), Exclusions(exclude), progress or _ignore
        )

    def follow_folder(
        self,
        name: str,
        directory: Path | str,
        *,
        sharer: str | Sequence[str] | None = None,
        free_bytes_min: int = 256 << 20,
        realm: RealmChoice = None,
        progress: "Callable[[FolderProgress], object] | None" = None,
    ) -> "AbstractAsyncContextManager[FolderVersions]":
        """Keep the current version of a shared folder at ``directory/current`` while the block runs, yield each, and
        serve it to other followers. Entering verifies the stored version, and needs no network.

        ``sharer`` names the members whose versions it takes; by default it takes those of all that may publish them. A
        version that would leave less than ``free_bytes_min`` on the disk is refused before it is fetched. After such an
        error it keeps its version, logs and reports the error, and tries again within 30 seconds.

        Raises AccessDeniedError, SealedContentError, ``ValueError`` if this node already follows the name, and
        ``OSError`` for a directory that is in use, has another folder or a ``current`` of its own, and on Windows.
        """
        check_progress(progress, "FolderProgress")
        if directory == "" or free_bytes_min < 0:
            raise ValueError("follow_folder needs a directory, and a free_bytes_min that is not negative")
        access, sharers = self._folder_access(name, realm), checked_sharers(sharer)
        following = followed_folder(access, local_path(directory), sharers, free_bytes_min, progress or _ignore)
        return access.values.hosted(following, f"follow_folder({name!r})")

    async def folder_status(self, name: str, *, realm: RealmChoice = None) -> "FolderStatus":
        """Return the shared version of a folder, and the last report of each follower. Raises as :meth:`retained`."""
        return await read_status(self._folder_access(name, realm))

    def _folder_access(self, name: str, realm: RealmChoice) -> "FolderAccess":
        def stream(peer: PeerId, stream_name: str, body: bytes) -> AbstractAsyncContextManager[Any]:
            return self.stream(peer, stream_name, body, realm=realm, open_timeout_s=15.0, idle_timeout_s=60.0)

        def accept(stream_name: str) -> AbstractAsyncContextManager[Any]:
            return self.accept(stream_name, realm=realm)

        async def neighbourhood() -> "Neighbourhood":
            own, peers, realms = await self._surroundings()
            direct = [each.peer for each in peers if each.realms and any(not one.circuit for one in each.connections)]
            return Neighbourhood(own, direct, all(each.member_kind == "leaf" for each in realms))

        check_state_name(name)
        names = partial(self._own_name, realm), partial(self._member_named, realm=realm)
        return FolderAccess(name, self._value_access(realm), stream, accept, neighbourhood, *names)

    @abstractmethod
    async def _surroundings(self) -> "tuple[PeerId, Sequence[PeerSummary], Sequence[RealmSummary]]":
        """Return this node's id, its connected peers and its realms."""

    @abstractmethod
    async def _own_name(self, realm: RealmChoice) -> str:
        """Return this node's name in a realm's ledger, or ""."""

    def _value_access(self, realm: RealmChoice) -> "ValueAccess":
        def retain(topic: str, body: bytes, headers: Headers | None, expiry_s: float | None) -> Awaitable[object]:
            return self._retain(TopicChoice(topic, realm, False), body, headers, expiry_s)

        def subscribe(pattern: str, keeps: bool) -> AbstractAsyncContextManager[Any]:
            reading = ReaderOptions(BUFFER_ITEMS, BUFFER_BYTES, "pause", None, keep_seat=False)
            return self._subscribe(TopicChoice(pattern, realm, False), reading, CatchUp(retained=True, keeps=keeps))

        def hosted(block: AbstractAsyncContextManager[Any], what: str) -> AbstractAsyncContextManager[Any]:
            return MustBeEntered(self._hosted(block, what), what)

        return ValueAccess(retain, partial(self._read_retained, realm=realm, needs_all=True), subscribe, hosted)

    # Handlers

    @unchecked
    def on_request[AnsweringHandler: Callable[[Any], Awaitable[Payload]]](
        self,
        name: str,
        *,
        realm: RealmChoice = None,
        concurrency: int = HANDLER_CONCURRENCY,
        rate_per_s: float = 0.0,
        replace: bool = False,
        **service: Unpack[ServiceOptions],
    ) -> Callable[[AnsweringHandler], AnsweringHandler]:
        """Decorator: answer requests named ``name`` from verified members, in every realm or in the given one.

        The handler's annotation selects its argument: ``order: Order`` gets the decoded body,
        ``request: Request[Order]`` gets the request with the decoded body, and anything else gets the `Request` with
        bytes. It may return anything that `request` accepts as a body, or a `Response` with headers. It is cancelled
        when the caller gives up.

        With ``group`` it is a service: it is announced to all members, :meth:`request_any` may choose it, and the
        node's handlers with the same group, ``version``, ``schema`` and ``metadata`` share the requests.

        With ``replace`` it takes the place of the handlers that this client or `Node` has for the name, so that a
        notebook's cell can run again. Without it, a second handler that cannot share the name raises ``ValueError``,
        which in a client is also a ControlError D5012, and the first one keeps running.

        A `Node` registers the handler at once, and raises ``ValueError`` if it offers too many services. A client
        registers it in the background, and ``await client.handlers_ready()`` waits for that. If the daemon refuses it
        (ControlError D5012: another program has the name), the client's block ends with that error.
        """
        warn_of_text_flags("on_request", replace=replace)
        check_decorated(name)
        check_options("on_request", service, ServiceOptions)
        register = self._on_request(Serving(name, realm, concurrency, rate_per_s, replace), service)
        return self._decorator("request", name, register)

    @unchecked
    def on_notify[TakingHandler: Callable[[Any], Awaitable[None]]](
        self,
        name: str,
        *,
        realm: RealmChoice = None,
        concurrency: int = NOTIFY_CONCURRENCY,
        rate_per_s: float = 0.0,
        replace: bool = False,
    ) -> Callable[[TakingHandler], TakingHandler]:
        """Decorator: handle notifications named ``name`` from verified members, in order per peer. Several programs of
        one daemon may handle the same name. See :meth:`on_request`.

        A reliable message is acknowledged when the handler has returned. If the handler raises an exception, the
        message is rejected; for a HandlerError, the sender receives the error's text.
        """
        warn_of_text_flags("on_notify", replace=replace)
        check_decorated(name)
        at = Serving(name, realm, concurrency, rate_per_s, replace)
        return self._decorator("notify", name, partial(self._on_notify, at))

    @unchecked
    def on_stream(
        self,
        name: str,
        *,
        realm: RealmChoice = None,
        concurrency: int = HANDLER_CONCURRENCY,
        replace: bool = False,
        **service: Unpack[ServiceOptions],
    ) -> Callable[[Callable[[StreamT], Awaitable[None]]], Callable[[StreamT], Awaitable[None]]]:
        """Decorator: serve streams named ``name`` that verified members open. With ``group`` it is a service, which
        :meth:`stream_any` may choose. See :meth:`on_request`."""
        warn_of_text_flags("on_stream", replace=replace)
        check_decorated(name)
        check_options("on_stream", service, ServiceOptions)
        return self._decorator(
            "stream", name, partial(self._on_stream, Serving(name, realm, concurrency, 0.0, replace), service)
        )

    @unchecked
    def on_message[TakingHandler: Callable[[Any], Awaitable[None]]](
        self,
        topic: str,
        *,
        buffer_items: int = BUFFER_ITEMS,
        buffer_bytes: int = BUFFER_BYTES,
        on_full: OnFull = "drop_oldest",
        group: str | None = None,
        realm: RealmChoice = None,
        public: bool = False,
        **history: Unpack[TopicHandlerOptions],
    ) -> Callable[[TakingHandler], TakingHandler]:
        """Decorator: handle the messages of a topic or a pattern, one at a time and in order. The options are those of
        :meth:`subscribe`, and the handler's annotation selects its argument as for :meth:`on_request`.

        With ``concurrency``, it handles up to that many messages at once, and ``order_by`` keeps the order within each
        "topic" or "sender". A message is confirmed only when its handler has ended. The handler gets at most 16 times
        ``concurrency`` messages ahead of the oldest unfinished one, and a restart may repeat those.

        A failure is logged, and sent to an author who gathers answers or has published reliably. A ``durable``
        handler is retried for up to a minute. Its message is then set aside, and comes again until the handler returns
        or raises HandlerError. With ``order_by``, its key waits for it. Otherwise it is overtaken only if it fails both
        before and after a later one succeeds. With ``retry_delay_s``, all later messages wait for it instead.

        With ``replace`` it takes the place of the handlers that this client or `Node` has for the topic, apart from
        those with another ``durable`` name. A handler with the same topic and durable name is always replaced.

        It subscribes in the background, and ``await client.handlers_ready()`` waits for that. An error of the
        subscription ends the block of the node or the client.
        """
        check_decorated(topic)
        check_options("on_message", history, TopicHandlerOptions, self.on_message)
        replace = history.pop("replace", False)
        warn_of_text_flags("on_message", public=public, replace=replace)
        if not public:
            warn_of_mqtt_filter(topic)
        rules = HandlingRules(
            history.pop("concurrency", 1), history.pop("order_by", None), history.pop("retry_delay_s", None)
        )
        catch_up = catch_up_of(history, group=group, public=public)
        rules = rules._replace(is_durable=catch_up is not None and bool(catch_up.durable))
        rules.check(group=group)
        keep_seat = history.get("keep_seat")
        check_keep_seat(keep_seat, group, catch_up, public=public)
        at = TopicChoice(topic, realm, public)
        include_expired = history.get("include_expired", False)
        reading = ReaderOptions(buffer_items, buffer_bytes, on_full, group, keep_seat, include_expired)
        register = partial(self._on_message, at, reading, catch_up, replace=replace)
        return self._decorator("topic", topic, lambda handler: register(TopicHandler(topic, handler, rules)))

    def _decorator[H: Handler](
        self, kind: HandlerKind, name: str, register: Callable[[Handler], object]
    ) -> Callable[[H], H]:
        if kind != "topic":
            warn_of_pattern_as_name(name)

        def decorate(handler: H) -> H:
            check_handler(handler)
            register(handler_path(handler, kind, name, self._opening))
            return handler

        return decorate

    def reply(
        self,
        name: str,
        *,
        realm: RealmChoice = None,
        concurrency: int = HANDLER_CONCURRENCY,
        rate_per_s: float = 0.0,
        **service: Unpack[ServiceOptions],
    ) -> AbstractAsyncContextManager[AsyncIterator[IncomingRequest]]:
        """Answer requests named ``name`` while the block runs; at most ``concurrency`` wait for an answer at once.

        With ``group`` it is a service, as for :meth:`on_request`. Raises ``ValueError`` (in a client, it is also a
        ControlError D5012) when the name has a handler outside this group. The loop raises AccessDeniedError when the
        node is removed, or when it offers a service and loses the right ``serve``.
        """
        warn_of_pattern_as_name(name)
        check_options("reply", service, ServiceOptions)
        return self._reply(Serving(name, realm, concurrency, rate_per_s), service)

    # What a node and a client each do in their own way

    @abstractmethod
    def _request(
        self, peer: str, name: str, body: bytes, realm: RealmChoice, options: RequestOptions
    ) -> Awaitable[bytes]: ...

    def _request_with_headers(
        self, peer: str, name: str, body: bytes, realm: RealmChoice, options: RequestOptions
    ) -> Awaitable[bytes]:
        return self._request(peer, name, body, realm, options)

    @abstractmethod
    def _stream(
        self, peer: str, name: str, body: bytes, headers: Headers | None, realm: RealmChoice, timeouts: StreamOptions
    ) -> AbstractAsyncContextManager[StreamT]: ...

    @abstractmethod
    def _stream_any(
        self, name: str, body: bytes, realm: RealmChoice, options: AnyStreamOptions
    ) -> AbstractAsyncContextManager[StreamT]: ...

    @abstractmethod
    async def _broadcast_request(
        self, to: Broadcast, body: bytes, options: RequestOptions
    ) -> Mapping[PeerId, bytes | Dep2pError]: ...

    @abstractmethod
    async def _broadcast_notify(
        self, to: Broadcast, body: bytes, headers: Headers | None
    ) -> Mapping[PeerId, Dep2pError | None]: ...

    @abstractmethod
    def _send(
        self, peer: str, name: str, body: bytes, realm: RealmChoice, options: SendOptions
    ) -> Awaitable[ReceiptT]: ...

    @abstractmethod
    async def _request_any(self, name: str, body: bytes, realm: RealmChoice, options: AnyOptions) -> bytes: ...

    @abstractmethod
    def _publish(
        self,
        topic: str,
        body: bytes,
        headers: Headers | None,
        options: PublishOptions,
        realm: RealmChoice,
        public: bool,
    ) -> Awaitable[PublishResult]: ...

    @abstractmethod
    def _retain(
        self, at: TopicChoice, body: bytes, headers: Headers | None, expiry_s: float | None
    ) -> Awaitable[PublishResult]: ...

    @abstractmethod
    async def _publish_from(
        self, at: TopicChoice, messages: AsyncIterator[bytes], headers: Headers | None, options: PublishOptions
    ) -> PublishedMany: ...

    @abstractmethod
    async def _publish_reliably(
        self, at: TopicChoice, body: bytes, headers: Headers | None, by: Acknowledgement
    ) -> TopicPublishT: ...

    @abstractmethod
    def _subscribe(
        self, at: TopicChoice, reading: ReaderOptions, catch_up: CatchUp | None
    ) -> AbstractAsyncContextManager[SubscriptionT]: ...

    @abstractmethod
    def _watch_topic_peers(self, at: TopicChoice) -> AbstractAsyncContextManager[AsyncIterator[frozenset[PeerId]]]: ...

    @abstractmethod
    def _gather(
        self, topic: str, body: bytes, realm: RealmChoice, options: GatherOptions
    ) -> AbstractAsyncContextManager[GatheringT]: ...

    @abstractmethod
    def _on_request(self, at: Serving, service: ServiceOptions) -> Callable[[RequestHandler], object]:
        """Check the options, and return a function that registers a handler with them."""

    @abstractmethod
    def _on_notify(self, at: Serving, handler: NotifyHandler) -> None: ...

    @abstractmethod
    def _on_stream(
        self, at: Serving, service: ServiceOptions, handler: Callable[[StreamT], Awaitable[None]]
    ) -> None: ...

    @abstractmethod
    def _on_message(
        self, at: TopicChoice, reading: ReaderOptions, catch_up: CatchUp | None, handler: TopicHandler, *, replace: bool
    ) -> None: ...

    @abstractmethod
    def _reply(
        self, at: Serving, service: ServiceOptions
    ) -> AbstractAsyncContextManager[AsyncIterator[IncomingRequest]]: ...
