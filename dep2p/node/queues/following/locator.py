"""Asks the copies of a capture where a channel is: the shell of `dep2p.protocols.capture.meeting`."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

import trio
from cachetools import LRUCache, TTLCache

from dep2p.errors import (
    Dep2pError,
    PeerNotFoundError,
    QueueAccessError,
    QueueExistsError,
    QueueNotFoundError,
    RequestTimeoutError,
)
from dep2p.node.queues.public.broker import QueueBroker
from dep2p.protocols.capture.condition import ChannelTrouble
from dep2p.protocols.capture.meeting import (
    AwaitCopy,
    ChannelQuery,
    ContinueChannel,
    RivalChannels,
    UseChannel,
    meeting_of,
)
from dep2p.protocols.queues.hosts import unknown_progress
from dep2p.protocols.queues.names import is_ephemeral
from dep2p.protocols.queues.operations.copies import ChannelPlace, ChannelSighting, LocateChannel
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.queues")

RETRY_S: Final = 2.0
_REMEMBERED_MAX: Final = 1_024
_WAIT_SHOWN_S: Final = 30.0
"""`dep2p check` shows a waiting worker for so long after its last try."""


class CopyDirectory(Protocol):
    """The members that host a queue of some name, as this node knows them."""

    async def hosts_of(self, name: str, origin: PeerId | None) -> list[PeerId]:
        """Return the members that may have a copy, also absent ones."""
        ...

    def is_plain(self, name: str, host: PeerId) -> bool:
        """Return whether a member's queue is known to capture nothing."""
        ...

    async def owner_of(self, name: str) -> PeerId:
        """Return the owner of the name. Raises QueueNotFoundError, QueueExistsError."""
        ...

    def may_answer(self, peer: PeerId) -> bool: ...

    def answer_timeout_s(self, peer: PeerId) -> float: ...


class ChannelHome(NamedTuple):
    """The queue at which a worker consumes."""

    host: PeerId
    place: ChannelPlace | None = None
    """The queue's answer; None if it was not asked, or gave none."""
    starts_over: bool = False
    """Whether the worker's channel has ended with its copy, and no other copy knows its progress."""

    @property
    def held(self) -> ChannelSighting | None:
        """The channel, if it exists."""
        return None if self.place is None else self.place.held


class AwaitedCopyError(PeerNotFoundError):
    """A worker must wait for a copy."""

    home: PeerId | None = None
    """That copy, if it has the channel."""


class _Answers(NamedTuple):
    places: dict[PeerId, ChannelPlace]
    silent: list[PeerId]
    refusals: dict[PeerId, QueueAccessError]


class ChannelLocator:
    """Finds channels for the workers of this node in one realm."""

    def __init__(
        self,
        directory: CopyDirectory,
        broker_at: Callable[[PeerId], QueueBroker],
        start_soon: Callable[[Callable[[], Awaitable[None]]], None],
        timeout_s: float,
    ) -> None:
        self.may_answer: Callable[[PeerId], bool] = directory.may_answer
        self.broker_at = broker_at
        self.start_soon = start_soon
        self._directory = directory
        self._timeout_s = timeout_s
        self._homes: LRUCache[ChannelQuery, ChannelHome] = LRUCache(_REMEMBERED_MAX)
        self._logged: LRUCache[ChannelQuery, PeerId] = LRUCache(_REMEMBERED_MAX)
        self._waits = TTLCache[tuple[str, str], AwaitCopy](_REMEMBERED_MAX, _WAIT_SHOWN_S, trio.current_time)

    def troubles(self) -> list[tuple[str, ChannelTrouble]]:
        """Return the channels for whose copies workers wait, each with its queue."""
        return [
            (queue, ChannelTrouble("down" if wait.role == "home" else "undecided", channel, wait.host))
            for (queue, channel), wait in list(self._waits.items())
            if not self.may_answer(wait.host)
        ]

    async def find(self, queue: str, channel: str) -> PeerId:
        """Return the member that has a channel, even while it is down, or else the owner of the queue's name."""
        try:
            return (await self.locate(ChannelQuery(queue, channel, is_named=True))).host
        except AwaitedCopyError as error:
            if error.home is None:
                raise PeerNotFoundError(str(error)) from None
            return error.home

    async def remembered(self, query: ChannelQuery) -> ChannelHome:
        """Do as `patiently`, but use the last result while its copy is up, or until `forget`."""
        home = self._homes.get(query)
        if home is None or not self.may_answer(home.host):
            self.forget(query)
            home = await self.patiently(query)
            if home.place is not None and (home.held or not home.place.capture):
                self._homes[query] = home
        return home

    def forget(self, query: ChannelQuery) -> bool:
        """Drop a remembered result, and return whether there was one."""
        return self._homes.pop(query, None) is not None

    async def patiently(self, query: ChannelQuery) -> ChannelHome:
        """Do as `locate`, and wait as long as a request may take. Raises RequestTimeoutError after that."""
        deadline_s = trio.current_time() + self._timeout_s
        while True:
            try:
                return await self.locate(query)
            except AwaitedCopyError as error:
                if trio.current_time() >= deadline_s:
                    raise RequestTimeoutError(str(error)) from None
            await trio.sleep(RETRY_S / 4)

    async def locate(self, query: ChannelQuery) -> ChannelHome:
        """Return where a worker consumes now. If the channel's copy is gone, another one continues it first.

        Raises AwaitedCopyError, QueueExistsError for rival channels, ChannelNotFoundError if no copy knows enough to
        continue, QueueAccessError, and QueueNotFoundError if the query has no origin and the queue has no owner.
        """
        origin = query.origin
        if origin is not None and (is_ephemeral(query.channel) or self._directory.is_plain(query.queue, origin)):
            return ChannelHome(origin, ChannelPlace())
        hosts = await self._directory.hosts_of(query.queue, origin)
        answers = await self._ask_all(query, hosts)
        if origin is not None and (origin in answers.refusals or hosts == answers.silent == [origin]):
            return ChannelHome(origin)  # the consumer waits for it, or gets its refusal
        if origin is not None and origin in answers.places and not answers.places[origin].capture:
            return ChannelHome(origin, answers.places[origin])
        places = await self._copies_among(query, answers.places)
        meeting = meeting_of(query, places, answers.silent)
        if isinstance(meeting, AwaitCopy):
            raise answers.refusals.get(meeting.host) or self._awaited(query, meeting)
        self._waits.pop((query.queue, query.channel), None)
        if isinstance(meeting, UseChannel):
            home = await self._join(query, ChannelHome(meeting.host, places[meeting.host]))
        elif isinstance(meeting, ContinueChannel):
            home = await self._continue(query, meeting)
        elif isinstance(meeting, RivalChannels) and query.is_named:
            raise QueueExistsError(
                f"{len(meeting.hosts)} copies of the queue {query.queue!r} have a channel {query.channel!r} "
                f"({', '.join(meeting.hosts[:8])}), and each delivers every message: delete all but one with "
                "`dep2p queue rm-channel --peer`, or choose a copy with queues.at"
            )
        else:
            home = await self._for_new_channel(query, places)
        if origin not in (None, home.host) and home.held and self._logged.get(query) != home.host:
            self._logged[query] = home.host
            _logger.warning(
                "a worker follows the channel %r of %r from the copy on %s to that on %s",
                *(query.channel, query.queue, origin, home.host),
            )
        return home

    def _awaited(self, query: ChannelQuery, wait: AwaitCopy) -> AwaitedCopyError:
        self._waits[query.queue, query.channel] = wait
        error = AwaitedCopyError(
            f"the channel {query.channel!r} of {query.queue!r} waits for the copy on {wait.host}. If that member will "
            "not return, run `dep2p realm remove`, or `dep2p realm forget` at the workers and at the other copies"
        )
        error.home = wait.host if wait.role == "home" else None
        return error

    async def _ask_all(self, query: ChannelQuery, hosts: list[PeerId]) -> _Answers:
        answers = _Answers({}, list(hosts), {})

        async def ask(peer: PeerId) -> None:
            with trio.move_on_after(self._directory.answer_timeout_s(peer)), suppress(Dep2pError):
                try:
                    answers.places[peer] = await self._ask(peer, query)
                except QueueAccessError as error:
                    answers.refusals[peer] = error
                except QueueNotFoundError:
                    pass
                answers.silent.remove(peer)

        async with trio.open_nursery() as nursery:
            for peer in filter(self.may_answer, hosts):
                nursery.start_soon(ask, peer)
        return answers

    async def _ask(self, peer: PeerId, query: ChannelQuery, claim: str = "") -> ChannelPlace:
        wanted = LocateChannel(queue=query.queue, channel=query.channel, claim=claim, is_named=query.is_named)
        return await self.broker_at(peer).ask(wanted)

    async def _copies_among(
        self, query: ChannelQuery, places: dict[PeerId, ChannelPlace]
    ) -> dict[PeerId, ChannelPlace]:
        """Leave out the queues that have the same name as the wanted one, but other messages."""
        captures = {peer: (place.capture, place.is_last_only) for peer, place in places.items()}
        wanted = None if query.origin is None else captures.get(query.origin)
        if wanted is None and len(set(captures.values())) > 1:
            with suppress(QueueNotFoundError, QueueExistsError):
                wanted = captures.get(await self._directory.owner_of(query.queue))
        return {peer: place for peer, place in places.items() if place.capture and wanted in (None, captures[peer])}

    async def _join(self, query: ChannelQuery, home: ChannelHome) -> ChannelHome:
        """Tell a copy that its channel is searched for by name, so that `dep2p check` reports any twin of it."""
        if query.is_named and home.held is not None and home.held.lineage:
            with suppress(Dep2pError):  # the next worker tells it
                await self._ask(home.host, query, home.held.lineage)
        return home

    async def _continue(self, query: ChannelQuery, meeting: ContinueChannel) -> ChannelHome:
        for heir in meeting.heirs:
            try:
                place = await self._ask(heir, query, meeting.lineage)
            except Dep2pError as error:  # it may have continued the channel all the same
                raise self._awaited(query, AwaitCopy(heir, "other")) from error
            if place.held is not None:
                return ChannelHome(heir, place)
            for each in place.shadows:
                if each.lineage == meeting.lineage and not each.is_gone:
                    raise self._awaited(query, AwaitCopy(PeerId(each.host), "home"))
        raise unknown_progress(query.queue, query.channel)

    async def _for_new_channel(self, query: ChannelQuery, places: dict[PeerId, ChannelPlace]) -> ChannelHome:
        origin = query.origin
        if origin is None:
            return ChannelHome(await self._directory.owner_of(query.queue))
        if origin in places or not query.is_named or (not places and self.may_answer(origin)):
            return ChannelHome(origin, places.get(origin))
        with suppress(QueueNotFoundError, QueueExistsError):
            if (owner := await self._directory.owner_of(query.queue)) in places:
                return ChannelHome(owner, places[owner], starts_over=True)
        raise AwaitedCopyError(
            f"the queue {query.queue!r} on {origin} is gone, and no copy has taken over its name yet"
        )
