"""The trace of a node: started and stopped while it runs, fed by all its parts, written to rolled files."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol, Unpack

import trio
from msgspec import Struct

from dep2p._version import __version__
from dep2p.base.files.home_paths import home_path
from dep2p.base.flag import Flag
from dep2p.base.limits import Limits
from dep2p.base.seams import threads, time
from dep2p.calls.credentials import RealmChoice
from dep2p.errors import NotInRealmError, TraceError, TraceRunningError
from dep2p.gossipsub.tracing.schema_events import router_event
from dep2p.host.interface import Host
from dep2p.node.delivery.receipts import Statuses
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.logged import has_mark, mark_of
from dep2p.node.pubsub.service import PubSub
from dep2p.node.tracing.backlogs import LOOK_S, Backlog, BacklogLists
from dep2p.node.tracing.clock_sync import Clocks
from dep2p.node.tracing.event_log import TraceLog
from dep2p.node.tracing.file_reader import WriterState
from dep2p.node.tracing.realm_traces import RealmTraces
from dep2p.node.tracing.settings import TraceSettings, TraceSharing
from dep2p.node.tracing.settings import TraceStatus as TraceStatus
from dep2p.node.tracing.shared_trace import SharedTrace
from dep2p.node.wiring.joined_realm import Joined
from dep2p.node.wiring.queue_store import NodeQueueStore
from dep2p.node.wiring.services import RealmServices
from dep2p.protocols.traces.collection import (
    CollectedMember,
    CollectOptions,
    MemberTrace,
    RemoteTraceOptions,
    TraceAsk,
    TraceChunk,
    TraceRead,
    remote_settings,
)
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.traces.schema import Depth
from dep2p.types import PeerId
lazy from dep2p.calls.trace_collector.collector import CollectorNode, collect
lazy from dep2p.node.delivery.service import ReliableDelivery
lazy from dep2p.node.tracing.file_writer import TraceFiles
lazy from dep2p.node.tracing.periodic import PeriodicEvents
lazy from dep2p.protocols.timing.clock_sync import ClockExchange

logger: logging.Logger = logging.getLogger("dep2p.tracing")

_FLUSH_S: Final = 1.0
"""The most seconds of events that a kill can lose, and the minimum interval between partial frames."""
_FIRST_CLOCK_S: Final = 2.0
_STEP_US: Final = 1_000_000
_ROUNDS_AFTER_STEP: Final = 3
"""Rounds of clock readings that follow a step of this node's clock at once. The analysis takes fewer for outliers."""
_DEPTHS_MAX: Final = 1_024
"""The most non-empty queues in one snapshot. The fullest ones are written."""
_DIRECTORIES_MAX: Final = 8
"""Collectors get the files in this many of the directories that were last traced to."""


class Traceable(Protocol):
    """A part that writes its own events to a trace."""

    def trace_to(self, log: TraceLog | None) -> None:
        """Write events to this trace from now on; None stops tracing."""
        ...


def _in_no_realm(_realm: RealmChoice) -> RealmTraces:
    raise NotInRealmError("this node has not joined a realm")


class TraceSources(Struct, frozen=True):
    """The sources of a trace. Each is called every time, since realms come and go."""

    pubsubs: Callable[[], Iterable[PubSub]]
    apps: Callable[[], Iterable[tuple[Messaging, "ReliableDelivery | None"]]]
    """The messages of apps, of each realm."""
    parts: Callable[[], Iterable[Traceable]]
    """Sessions and queues."""
    clocks: Callable[[], Iterable[Clocks]]
    depths: Callable[[], Iterable[schema.Depth]]
    """Messages that wait outside of pub/sub."""
    connection_rtts: Callable[[], Iterable[tuple[PeerId, float]]]
    """Round trips in seconds, as the host knows them."""
    realms: Callable[[], Iterable[tuple[str, str, str]]] = list
    """The id and the name of each realm, and the node's name in it."""
    members: Callable[[RealmChoice], RealmTraces] = _in_no_realm
    name_of: Callable[[PeerId], str] = lambda _peer: ""
    backlogs: Callable[[], Iterable[Backlog]] = list


class _TraceRun:
    """One run of the trace, from a start to its stop."""

    def __init__(
        self, directory: Path, settings: TraceSettings, files: "TraceFiles", started_ns: int, log: TraceLog
    ) -> None:
        self.directory = directory
        self.settings = settings
        self.files = files
        self.started_ns = started_ns
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self.clock_stepped = trio.Event()
        self.dropped_before = Counter(log.dropped)
        self.reported = Counter(log.dropped)
        self.backlogs = BacklogLists(log)
        self.rtts: dict[PeerId, int] = {}
        self.realms: set[tuple[str, str, str]] = set()
        self.statuses: dict[Statuses, None] = {}


class Tracer:
    """Starts and stops the trace of one node. The node's components write their events to ``log``."""

    def __init__(
        self, own: PeerId, items_max: int, sources: TraceSources, *, wall: Callable[[], float] = time.time
    ) -> None:
        """``items_max``: events that may wait to be written. ``wall``: seconds since the Unix epoch."""
        self.log: TraceLog = TraceLog(
            own, items_max, wall=wall, wake=self._wake_writer, comes_by_log=partial(has_mark, mark_of(own))
        )
        self._own = own
        self._sources = sources
        self._wall = wall
        self._run: _TraceRun | None = None
        self._last: _TraceRun | None = None
        self._changing = trio.Lock()
        self._wake = Flag(trio.Event)
        self._nursery: trio.Nursery | None = None
        self._past: Counter[str] = Counter()
        self._directories: tuple[Path, ...] = ()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write traces until cancelled; then complete the file."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    @property
    def is_on(self) -> bool:
        return self.log.is_on

    async def start(self, directory: Path | str, settings: TraceSettings) -> TraceStatus:
        """Start a trace run in a directory, creating it. Finalises this node's files that a killed run left there.

        Raises TraceRunningError, or TraceError when the directory cannot be written.
        """
        directory = home_path(directory)
        async with self._changing:
            if self._run is not None:
                raise TraceRunningError(f"a trace is already running in {self._run.directory}: stop it first")
            if self._nursery is None:
                raise TraceError("this node is closed")
            started_ns = int(self._wall() * 1e9)
            try:
                from dep2p.node.tracing.file_writer import TraceFiles

                files = TraceFiles(directory, self._own, started_ns, settings)
                await threads.run_sync(files.open, started_ns // 1000)
            except OSError as error:
                raise TraceError(f"cannot write a trace in {directory}: {error.strerror or error}") from None
            run = self._run = _TraceRun(directory, settings, files, started_ns, self.log)
            self._directories = tuple(dict.fromkeys((directory, *self._directories)))[:_DIRECTORIES_MAX]
            log = self.log
            log.start(rpcs=settings.rpcs, sample=settings.sample)
            sample = settings.sample if settings.sample < 1 else None
            log.put(schema.NodeStartEvent(V, self._own, 0, log.t_us(), __version__, sample=sample))
            self._name_realms(run)
            for pubsub in self._sources.pubsubs():
                self._attach_pubsub(pubsub)
            for messaging, delivery in self._sources.apps():
                self._attach_apps(messaging, delivery)
            for part in self._sources.parts():
                part.trace_to(log)
            await self._nursery.start(self._work, run)
            logger.info("tracing to %s", directory, extra={"rpcs": settings.rpcs})
            return self.status()

    def attach(self, pubsub: PubSub, messaging: Messaging, delivery: "ReliableDelivery", sessions: Traceable) -> None:
        """Connect the parts of a realm that is joined while the trace may be running."""
        if self.is_on:
            self._attach_pubsub(pubsub)
            self._attach_apps(messaging, delivery)
            sessions.trace_to(self.log)

    def _name_realms(self, run: _TraceRun) -> None:
        """Write the names of realms, and the node's own in them, that are new or have changed."""
        log, realms = self.log, set(self._sources.realms())
        for left in {each[0] for each in run.realms} - {each[0] for each in realms}:
            log.forget_realm(left)
        for realm, name, member in sorted(realms - run.realms):
            log.put_state(schema.RealmEvent(V, self._own, 0, log.t_us(), name, member or None, realm=realm))
        run.realms = realms

    def _wake_writer(self) -> None:
        self._wake.set()

    def _attach_pubsub(self, pubsub: PubSub) -> None:
        realm = pubsub.realm_id or schema.PUBLIC_REALM
        self.log.put_routine(router_event(pubsub.params, self._own, 0, self.log.t_us(), realm))
        pubsub.trace_to(self.log)

    def _attach_apps(self, messaging: Messaging, delivery: "ReliableDelivery | None") -> None:
        messaging.trace_to(self.log)
        if delivery is not None and self._run is not None:
            delivery.trace_to(self.log)
            statuses = delivery.traced(self.log)
            statuses.open()
            self._run.statuses[statuses] = None

    async def stop(self, reason: str) -> TraceStatus:
        """Stop the run, if one is active. Its last event gives the reason, and its file is finalised."""
        async with self._changing:
            run = self._run
            if run is not None:
                self._name_realms(run)
                run.backlogs.look(self._sources.backlogs(), is_last=True)
                self.log.put_last(schema.NodeStopEvent(V, self._own, 0, self.log.t_us(), reason))
                self._end(run)
                run.scope.cancel()
                with trio.CancelScope(shield=True):
                    await run.ended.wait()
        return self.status()

    def _end(self, run: _TraceRun) -> None:
        if self._run is run:
            self._run, self._last = None, run
            for pubsub in self._sources.pubsubs():
                pubsub.trace_to(None)
            for messaging, delivery in self._sources.apps():
                messaging.trace_to(None)
                if delivery is not None:
                    delivery.trace_to(None)
            for part in self._sources.parts():
                part.trace_to(None)
            for statuses in run.statuses:
                statuses.end()
            self.log.stop()

    # The traces of all members

    async def start_all(
        self, *, realm: RealmChoice = None, **settings: Unpack[RemoteTraceOptions]
    ) -> list[MemberTrace]:
        """Start a trace on each member of a realm, this node included, in the member's own directory.

        A running trace continues with its current settings. Returns each member's state, with the cause if it declined
        or failed. Raises NotInRealmError, or ``ValueError`` for a bad setting.
        """
        return await self._sources.members(realm).ask_all(TraceAsk(op="start", settings=remote_settings(settings)))

    async def stop_all(self, *, realm: RealmChoice = None) -> list[MemberTrace]:
        """Stop the trace of each member of a realm. The result and errors are those of `start_all`."""
        return await self._sources.members(realm).ask_all(TraceAsk(op="stop"))

    async def status_all(self, *, realm: RealmChoice = None) -> list[MemberTrace]:
        """Return the state of each member's trace. Raises NotInRealmError."""
        return await self._sources.members(realm).ask_all(TraceAsk(op="status"))

    async def collect(
        self, place: Path | str, *, realm: RealmChoice = None, **options: Unpack[CollectOptions]
    ) -> list[CollectedMember]:
        """Copy the traces of a realm's members to a directory or to ``s3://BUCKET/PREFIX``, until cancelled.

        Each event is stored once, however often the collector or a member is interrupted. With ``once`` it returns what
        was collected from each member. Raises TraceError if the destination cannot be written, CollectorTakenError,
        NotInRealmError.
        """
        members = self._sources.members

        async def peers() -> list[PeerId]:
            return await members(realm).peers()

        async def read(peer: PeerId, request: TraceRead, writes_failed: int) -> TraceChunk:
            return await members(realm).read(peer, request, writes_failed)

        return await collect(CollectorNode(peers, read), place, options)

    def writer_state(self) -> WriterState:
        """Return where the node writes, for the part that reads its files for collectors."""
        run = self._run or self._last
        if run is None:
            return WriterState(())
        return WriterState(self._directories, run.started_ns, run.files.begun, not run.ended.is_set())

    # Work

    async def _work(self, run: _TraceRun, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        periodic = PeriodicEvents(self.log)
        try:
            with run.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write_on, run)
                    nursery.start_soon(periodic.beat)
                    nursery.start_soon(self._watch_backlogs, run)
                    if run.settings.snapshot_s:
                        nursery.start_soon(self._take_snapshots, run, periodic)
                    if run.settings.clock_s:
                        nursery.start_soon(self._read_clocks, run, periodic)
                    task_status.started()
        finally:
            if self._run is run:  # the node ends and has not stopped it
                self.log.put_last(schema.NodeStopEvent(V, self._own, 0, self.log.t_us(), "the node ended"))
                self._end(run)
            with trio.CancelScope(shield=True):
                await self._write(run)
                await threads.run_sync(run.files.finish)
            self._past.update(run.files.counters)
            run.ended.set()
            logger.info("the trace in %s is complete: %d events", run.directory, run.files.events)

    async def _write_on(self, run: _TraceRun) -> None:
        while True:
            with trio.move_on_after(_FLUSH_S):
                await self._wake.wait()
            self._wake.clear()
            self._name_realms(run)
            with trio.CancelScope(shield=True):  # events that left the log reach the file
                await self._write(run)

    async def _write(self, run: _TraceRun) -> None:
        lost = self.log.dropped - run.reported
        run.reported.update(lost)
        state, events = self.log.state_before, self.log.take()
        await threads.run_sync(run.files.write, events, lost, self.log.t_us(), state)

    async def _watch_backlogs(self, run: _TraceRun) -> None:
        while True:
            await trio.sleep(LOOK_S)
            run.backlogs.look(self._sources.backlogs())

    async def _take_snapshots(self, run: _TraceRun, periodic: "PeriodicEvents") -> None:
        while True:
            await trio.sleep(run.settings.snapshot_s)
            before_us = self.log.t_us(now := trio.current_time())
            self.log.set_clock()
            if abs(step_us := self.log.t_us(now) - before_us) >= _STEP_US:
                run.clock_stepped.set()
            periodic.follow_wall_clock(step_us)
            periodic.snapshot(list(self._snapshot(run)))

    def _snapshot(self, run: _TraceRun) -> Iterator[schema.TraceEvent]:
        own, t = self._own, self.log.t_us()
        depths: list[schema.Depth] = []
        for pubsub in self._sources.pubsubs():
            for topic in pubsub.topic_names():
                peers = pubsub.router_trace.mesh(topic, is_leaf=pubsub.hubs.is_leaf)
                realm = pubsub.realm_id or schema.PUBLIC_REALM
                yield schema.MeshEvent(V, own, 0, t, topic, peers, len(pubsub.peers(topic)), realm=realm)
            scores = pubsub.scores()
            if scores:
                rated = [schema.PeerScore(peer, round(score, 3)) for peer, score in scores.items()]
                yield schema.ScoresEvent(V, own, 0, t, rated)
            depths += pubsub.depths()
        depths += self._sources.depths()
        if len(depths) > _DEPTHS_MAX:
            depths = sorted(depths, key=lambda depth: -depth.items)[:_DEPTHS_MAX]
        yield schema.DepthsEvent(V, own, 0, t, depths)
        rtts = {peer: int(rtt_s * 1e6) for peer, rtt_s in self._sources.connection_rtts()} | run.rtts
        if rtts:
            yield schema.RttsEvent(V, own, 0, t, [schema.PeerRtt(peer, rtt) for peer, rtt in rtts.items()])

    async def _read_clocks(self, run: _TraceRun, periodic: "PeriodicEvents") -> None:
        rtts: dict[PeerId, int] = {}

        def note(peer: PeerId, exchange: "ClockExchange", took_s: float) -> None:
            rtts[peer] = exchange.rtt_us
            if run is self._run:
                periodic.reading(peer, exchange, self._sources.name_of(peer), took_s)

        await trio.sleep(min(_FIRST_CLOCK_S, run.settings.clock_s))
        while True:
            rounds, run.clock_stepped = _ROUNDS_AFTER_STEP if run.clock_stepped.is_set() else 1, trio.Event()
            for _ in range(rounds):
                periodic.begin_readings(rtts)
                rtts.clear()
                for clocks in self._sources.clocks():
                    await clocks.ask_all(note)
            run.rtts = dict(rtts)
            with trio.move_on_after(run.settings.clock_s):
                await run.clock_stepped.wait()

    # Watching

    def status(self) -> TraceStatus:
        """Return the state of the current run, or of the last one."""
        run = self._run or self._last
        if run is None:
            return TraceStatus(False, "", TraceSettings(), 0.0, 0, 0, 0, "", {}, 0, 0, "")
        counts = run.files.counters
        dropped = self.log.dropped - run.dropped_before
        if counts["events_dropped_write_failed"]:
            dropped["write failed"] = counts["events_dropped_write_failed"]
        return TraceStatus(
            self._run is run,
            str(run.directory),
            run.settings,
            round(run.started_ns / 1e9, 3),
            run.files.events,
            counts["bytes"],
            counts["files"],
            str(run.files.growing or "") if self._run is run else "",
            dict(dropped),
            counts["files_removed"],
            counts["files_salvaged"],
            run.files.error,
        )

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name, over all runs."""
        total = Counter(self._past)
        if self._run is not None:
            total.update(self._run.files.counters)
        for reason, count in self.log.dropped.items():
            total[f"events_dropped_{reason.replace(' ', '_')}"] += count
        return dict(total)


class Traced(Protocol):
    """The node, as a trace uses it."""

    @property
    def peer_id(self) -> PeerId: ...
    @property
    def host(self) -> Host: ...
    def all_pubsubs(self) -> Sequence[PubSub]: ...
    def all_apps(self) -> Sequence[tuple[Messaging, "ReliableDelivery | None"]]: ...
    def all_services(self) -> Sequence[RealmServices]: ...
    def joined_realms(self) -> Sequence[Joined]: ...
    def services(self, realm: RealmChoice = None) -> RealmServices: ...


def make_tracer(node: Traced, queue_store: NodeQueueStore, limits: Limits) -> Tracer:
    """Make the tracer of a node, which need not be in any realm yet."""
    sources = TraceSources(
        pubsubs=node.all_pubsubs,
        apps=node.all_apps,
        parts=lambda: [queue_store, *(services.sessions for services in node.all_services())],
        clocks=lambda: [services.clocks for services in node.all_services()],
        depths=lambda: _depths(node, queue_store),
        connection_rtts=lambda: [
            (connection.peer, connection.rtt_s)
            for connection in node.host.connections()
            if connection.rtt_s is not None
        ],
        realms=lambda: [
            (each.realm.realm_id, each.realm.name, _own_name(each, node.peer_id)) for each in node.joined_realms()
        ],
        members=lambda realm: node.services(realm).traces,
        name_of=lambda peer: next(filter(None, (_member_name(each, peer) for each in node.joined_realms())), ""),
        backlogs=lambda: _backlogs(node),
    )
    return Tracer(node.peer_id, limits.trace_items_max, sources)


def share_trace(
    own: PeerId, tracer: Tracer, sharing: TraceSharing | None, settings: TraceSettings | None, usual: Path | None
) -> SharedTrace:
    """Make the trace that members use. ``usual``: its directory unless ``sharing`` names one."""
    sharing = sharing or TraceSharing()
    sharing = replace(sharing, directory=home_path(sharing.directory) if sharing.directory else usual)
    return SharedTrace(own, tracer, tracer.writer_state, sharing, settings or TraceSettings())


def _own_name(joined: Joined, own: PeerId) -> str:
    """Return the name that an admin gave the node, or in a realm without admins the one that it gave itself."""
    membership = joined.membership
    return membership.name_of(own) if membership.has_ledger else membership.fields.get("name", "")


def _member_name(joined: Joined, peer: PeerId) -> str:
    """Return another member's name, by the rule of `_own_name`."""
    membership = joined.membership
    if membership.has_ledger:
        return membership.name_of(peer)
    member = membership.member(peer)
    return "" if member is None else member.fields.get("name", "")


def _backlogs(node: Traced) -> Iterator[Backlog]:
    for services in node.all_services():
        yield from services.delivery.backlogs()
        yield from services.reliable_topics.readers.absent.backlogs()
        yield from services.captures.backlogs()


def _depths(node: Traced, queue_store: NodeQueueStore) -> Iterator[Depth]:
    """Yield counts of messages that wait for acknowledgements, and of queues that are loaded."""
    for services in node.all_services():
        outbox = services.delivery.stats()
        if outbox.waiting_items:
            yield Depth(f"outbox:{services.delivery.realm_id}", outbox.waiting_items, outbox.waiting_bytes)
    engine = queue_store.engine
    for queue in [] if engine is None else list(engine.registry.queues.values()):
        if queue.is_loaded and queue.items:
            yield Depth(f"queue:{queue.namespace}/{queue.name}", queue.items, queue.size_bytes)
