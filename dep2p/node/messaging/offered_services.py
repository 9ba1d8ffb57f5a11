"""The services that this node offers in one realm: handlers in groups, their turns and their counts."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

import trio
from msgspec import Struct

from dep2p.base.arguments import WrongTypeError, check_text
from dep2p.base.concurrency.coroutines import final_result, is_unstarted
from dep2p.base.seams.time import time
from dep2p.errors import HandlerError
from dep2p.node.messaging.context import OnAnswer, Withdraw
from dep2p.node.messaging.handlers import ForwardingHandler, HandlerGoneError, Registry, RequestHandler
from dep2p.node.messaging.message_stream import MessageStream
from dep2p.node.messaging.stream_handlers import StreamEntry, StreamHandler, StreamProgram
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.realm.statement import ServiceOffer, check_offer, check_offers
from dep2p.protocols.services.info import RESERVED_PREFIX, ServiceInfo, ServiceTimes, check_metadata
from dep2p.protocols.services.options import ServiceOptions
from dep2p.protocols.services.turns import ProgramTurns


@dataclass(frozen=True, slots=True)
class OfferedService:
    """A service of this node, as each of its handlers describes it."""

    offer: ServiceOffer
    metadata: Mapping[str, str] = field(default_factory=dict[str, str])


def offered_service(name: str, options: ServiceOptions) -> OfferedService | None:
    """Return the service that the options of a handler describe; None for a handler that is none.

    Raises ``ValueError`` for a text that is too long, and for options without a group.
    """
    group = options.get("group")
    if group is None:
        if options:
            raise ValueError(
                f"{', '.join(options)} of {name!r}: these options apply only to a service, so also give its group"
            )
        return None
    for option in ("group", "version", "schema"):
        check_text(options.get(option, ""), option)
    metadata = options.get("metadata", {})
    if not isinstance(metadata, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise WrongTypeError(f"metadata must be a dict of texts, not {type(metadata).__name__}")
    for key, value in metadata.items():
        check_text(key, "a key of metadata")
        check_text(value, "a value of metadata")
    offer = ServiceOffer(name, group, options.get("version", ""), options.get("schema", ""))
    check_offer(offer)
    check_metadata(dict(metadata))
    return OfferedService(offer, dict(metadata))


class ServiceHandler(Struct, frozen=True, eq=False):
    """One handler of a service."""

    fn: RequestHandler
    concurrency: int
    rate_per_s: float
    waiting_max: int


class _ServiceGroup:
    """The handlers of one service on this node."""

    def __init__(self, service: OfferedService) -> None:
        self.service = service
        self.turns: ProgramTurns[ServiceHandler] = ProgramTurns()
        self.streams: StreamEntry | None = None
        """The handlers of a service of streams, which has none of requests."""
        self.times = ServiceTimes()
        self.since_s = time()
        self.unregister: Callable[[], None] = lambda: None

    async def answer(self, request: Request) -> bytes:
        """Pass a request to the next handler in turn; if that one is gone and a retry is safe, try another."""
        while True:
            handler, began = self.begin_turn(), trio.current_time()
            try:
                answer = await handler.fn(request)
                if is_unstarted(answer):
                    answer = await final_result(answer)
            except Exception as error:
                if not self.note_failure(handler, request, error):
                    raise
            else:
                self.times.answered(trio.current_time() - began)
                return answer
            finally:
                self.turns.done(handler)

    def begin_turn(self) -> ServiceHandler:
        """Return the handler for a request, which ``turns.done`` ends. Raises HandlerGoneError."""
        if (handler := self.turns.take()) is None:
            raise HandlerGoneError("the service has no handler any more", has_begun=False)
        self.times.requests += 1
        return handler

    def note_failure(self, handler: ServiceHandler, request: Request, error: Exception) -> bool:
        """Count a handler's failure, and return whether another one should get the request."""
        self.times.errors += 1
        if not isinstance(error, HandlerGoneError):
            return False
        self.turns.remove(handler)
        return (request.idempotent or not error.has_begun) and len(self.turns) > 0

    async def serve(self, handler: StreamHandler, stream: MessageStream) -> None:
        """Run a handler of streams, and count the stream as a request."""
        began = trio.current_time()
        self.times.requests += 1
        try:
            await handler(stream)
        except Exception:
            self.times.errors += 1
            raise
        self.times.answered(trio.current_time() - began)

    def info(self) -> ServiceInfo:
        """Describe the service."""
        offer, times = self.service.offer, self.times
        turns = self.turns if self.streams is None else self.streams.turns
        return ServiceInfo(
            name=offer.name,
            group=offer.group,
            version=offer.version,
            schema=offer.schema,
            metadata=dict(self.service.metadata),
            programs=len(turns),
            since_s=self.since_s,
            requests=times.requests,
            errors=times.errors,
            in_flight=turns.jobs,
            mean_ms=times.mean_ms,
            p99_ms=times.p99_ms,
        )


class _ToPrograms(ForwardingHandler):
    """The handler of a group whose handlers all pass their requests on to programs."""

    def __init__(self, group: _ServiceGroup) -> None:
        self._group = group

    async def __call__(self, request: Request) -> bytes:
        return await self._group.answer(request)

    def forward(self, request: Request, on_answer: OnAnswer, is_alone: bool) -> Withdraw:
        forwarded = _Forwarded(self._group, request, on_answer)
        forwarded.pass_on(is_alone)
        return forwarded.withdraw


class _Forwarded:
    """Does `_ServiceGroup.answer` for one request, without a task."""

    __slots__ = ("_began", "_group", "_handler", "_on_answer", "_request", "_withdraw")
    _handler: ServiceHandler
    _withdraw: Withdraw

    def __init__(self, group: _ServiceGroup, request: Request, on_answer: OnAnswer) -> None:
        self._group, self._request, self._on_answer = group, request, on_answer
        self._began = 0.0

    def pass_on(self, is_alone: bool) -> None:
        """Give the request to the next handler that takes it. Raises HandlerError."""
        group = self._group
        while True:
            handler = self._handler = group.begin_turn()
            self._began = trio.current_time()
            try:
                if not isinstance(handler.fn, ForwardingHandler):  # it has joined since the request arrived
                    raise HandlerError("the handlers of the service have changed")
                self._withdraw = handler.fn.forward(self._request, self._take_answer, is_alone)
            except Exception as error:
                group.turns.done(handler)
                if not group.note_failure(handler, self._request, error):
                    raise
            else:
                return

    def _take_answer(self, answer: bytes | Exception) -> None:
        group = self._group
        group.turns.done(self._handler)
        if isinstance(answer, bytes):
            group.times.answered(trio.current_time() - self._began)
        elif group.note_failure(self._handler, self._request, answer):
            try:
                return self.pass_on(False)
            except Exception as error:
                answer = error
        return self._on_answer(answer)

    def withdraw(self) -> None:
        self._group.turns.done(self._handler)
        self._withdraw()


class OfferedServices:
    """The services of one realm's messaging."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._groups: dict[str, _ServiceGroup] = {}
        self._announce: Callable[[tuple[ServiceOffer, ...]], None] = lambda _offers: None
        self._is_withdrawn = False

    def announce_by(self, announce: Callable[[tuple[ServiceOffer, ...]], None]) -> None:
        """Call ``announce`` with all offers whenever they change. It may raise ``ValueError`` for too many of them."""
        self._announce = announce
        self._changed()

    def withdraw(self) -> None:
        """Offer nothing any more, though the handlers stay: this node is about to stop."""
        self._is_withdrawn = True
        self._changed()

    def offer(self, name: str) -> ServiceOffer | None:
        """Return this node's own offer of a service."""
        group = None if self._is_withdrawn else self._groups.get(name)
        return None if group is None else group.service.offer

    def offers(self) -> tuple[ServiceOffer, ...]:
        """Return all offers of this node."""
        return () if self._is_withdrawn else tuple(group.service.offer for group in self._groups.values())

    def free_handlers(self, name: str) -> int:
        """Return how many further requests the handlers of a service could run now."""
        group = None if self._is_withdrawn else self._groups.get(name)
        return 0 if group is None else max(0, group.turns.places - group.turns.jobs)

    def infos(self, name: str = "") -> tuple[ServiceInfo, ...]:
        """Describe this node's services, or the one of that name."""
        return tuple(group.info() for own, group in self._groups.items() if name in ("", own))

    def add(self, service: OfferedService, handler: ServiceHandler) -> Callable[[], None]:
        """Add a handler of a service; return a function that removes it.

        Raises ``ValueError`` when the name has another handler or another group, version, schema or metadata here, or
        when this node offers too much.
        """
        name, group = service.offer.name, self._group_for(service, handler.concurrency, of_streams=False)
        group.turns.add(handler, handler.concurrency)
        is_new = name not in self._groups
        try:
            self._register(name, group, handler)
            self._groups[name] = group
            if is_new:
                self._changed()
        except BaseException:
            self._remove(name, group, handler)
            raise
        return lambda: self._remove(name, group, handler)

    def add_streams(
        self, service: OfferedService, handler: StreamHandler, concurrency: int, rate_per_s: float
    ) -> Callable[[], None]:
        """Do as `add`, for a handler of streams."""
        name, group = service.offer.name, self._group_for(service, concurrency, of_streams=True)
        if group.streams is None:
            group.streams = StreamEntry(name, rate_per_s, None)
            group.unregister = self._registry.add_streams(group.streams)
        entry, program = group.streams, StreamProgram(partial(group.serve, handler), concurrency)

        def remove() -> None:
            entry.remove(program)
            if not len(entry.turns):
                self._end(name, group)

        entry.add(program)
        if name not in self._groups:
            self._groups[name] = group
            try:
                self._changed()
            except BaseException:
                remove()
                raise
        return remove

    def _group_for(self, service: OfferedService, concurrency: int, *, of_streams: bool) -> _ServiceGroup:
        """Return the group that a new handler joins, or a new one. Raises ``ValueError``."""
        name = service.offer.name
        if name.startswith(RESERVED_PREFIX):
            raise ValueError(f"{name!r}: names that begin with {RESERVED_PREFIX!r} are reserved for dep2p")
        if concurrency < 1:
            raise ValueError(f"concurrency of {name!r} is {concurrency}: it must be at least 1")
        group = self._groups.get(name)
        if group is None:
            check_offers(sorted([*self.offers(), service.offer]), ())
            return _ServiceGroup(service)
        if of_streams != (group.streams is not None):
            raise ValueError(f"the service {name!r} cannot take both requests and streams: give each its own name")
        if group.service != service:
            raise ValueError(
                f"this node offers {name!r} as {_described(group.service)} already: a second handler must use "
                "the same values"
            )
        return group

    def _register(self, name: str, group: _ServiceGroup, handler: ServiceHandler) -> None:
        """Register the group's handler with the combined concurrency. Requests waiting in the old queue stay there."""
        group.unregister()
        all_forward = all(isinstance(each.fn, ForwardingHandler) for each in group.turns)
        group.unregister = self._registry.on_request(
            name,
            _ToPrograms(group) if all_forward else group.answer,
            concurrency=max(1, group.turns.places),
            rate_per_s=handler.rate_per_s,
            waiting_max=handler.waiting_max,
        )

    def _remove(self, name: str, group: _ServiceGroup, handler: ServiceHandler) -> None:
        group.turns.remove(handler)
        if len(group.turns):
            self._register(name, group, handler)
        else:
            self._end(name, group)

    def _end(self, name: str, group: _ServiceGroup) -> None:
        group.unregister()
        if self._groups.get(name) is group:
            del self._groups[name]
            self._changed()

    def _changed(self) -> None:
        self._announce(tuple(sorted(self.offers())))


def _described(service: OfferedService) -> str:
    offer = service.offer
    said = [f"group {offer.group!r}"]
    said += [f"version {offer.version!r}"] if offer.version else []
    said += [f"schema {offer.schema!r}"] if offer.schema else []
    said += ["metadata of its own"] if service.metadata else []
    return ", ".join(said)
