"""Gives each message to its receivers."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from msgspec.structs import replace

from dep2p.protocols.mqtt.backlog import SHARED_BYTES_MIN, BacklogEntry, BacklogEvents, BrokerSpace, SharedPayload
from dep2p.protocols.mqtt.job_ids import TakenJobs
from dep2p.protocols.mqtt.local_values import LocalValues
from dep2p.protocols.mqtt.packets import MqttMessage, Will
from dep2p.protocols.mqtt.routing import PatternIndex, Reader, RoutingTable, SharedGroup, TopicRoute
from dep2p.protocols.mqtt.session import MqttSession, message_bytes
from dep2p.protocols.mqtt.site import MqttSite
from dep2p.protocols.mqtt.waiting_jobs import WaitingJobs
from dep2p.protocols.rights.right_set import RightKind, RightSet
from dep2p.types import PeerId

WILL_KEY: Final = "will:"


class BrokerRealm(Protocol):
    """The realm, as the broker uses it. No method blocks."""

    @property
    def own(self) -> PeerId: ...

    def allows(self, peer: PeerId, kind: RightKind, name: str) -> bool:
        """Whether a member, which may be this node, has a right. To read a sealed topic, it needs the role too."""
        ...

    def seals(self, name: str) -> bool:
        """Whether this node has a rule that seals a topic."""
        ...

    def is_confined(self, name: str) -> bool:
        """Whether the operator keeps a name, or all names of a pattern, within the site."""
        ...

    def wants_copies(self, client_id: str) -> bool:
        """Whether a client gets a copy for each identifier. Node-RED needs that, and HiveMQ's client must not."""
        ...

    def follow(self, names: Sequence[str], rights: RightSet, *, is_shared: bool) -> None:
        """Receive the messages of these names and patterns, as far as a client's rights go. Raises MqttError."""
        ...

    def retained(self, pattern: str) -> Iterable[tuple[str, MqttMessage]]:
        """Return the retained messages that match, with their native names."""
        ...

    def publish_soon(self, name: str, message: MqttMessage, updated: list[PeerId] | None) -> None:
        """Publish a message that no connection waits for, such as a will.

        ``updated``: the sites that get it in an update; None if the clients of all sites get it in another way.
        """
        ...

    def is_leaf(self, peer: PeerId) -> bool:
        """Whether a member, which may be this node, keeps a connection only to its hub."""
        ...

    def has_table(self, peer: PeerId, name: str) -> bool:
        """Whether this node has a member's own word on its readers of a topic."""
        ...

    def keep_copy(self, site: PeerId, text: str, job: MqttMessage) -> None:
        """Have the log keep a job that another site has stored, and move it if that site is lost."""
        ...

    def wake(self, site: MqttSite) -> None:
        """Send the news for a site."""
        ...


class BrokerEvents(BacklogEvents, Protocol):
    """What the broker tells its shell. No method blocks."""

    def on_reader(self, name: str, reader: Reader, is_added: bool) -> None:
        """A client, a shared subscription or a site begins or ceases to read a native name or pattern."""

    def on_own_value(self, name: str) -> None:
        """A retained message for the realm starts at this site."""

    def on_site_value(self, route: TopicRoute, message: MqttMessage, site: PeerId) -> None:
        """The local clients have got a retained will or message from another site's updates."""

    def on_withheld(self, session: MqttSession, will: Will) -> None:
        """`MqttBroker.withhold_will` has removed a retained will."""

    def on_moved(self, session: MqttSession, at_s: float) -> None:
        """A session is about to end, because its client has connected to another site at this time."""

    def on_connected_elsewhere(self, client_id: str) -> None:
        """One of the `FailoverRules.peers` has reported a client id, whatever its login."""


def will_message(will: Will, now: float) -> MqttMessage:
    """Return the message of a will that is published now."""
    return will.message if will.expiry_s is None else replace(will.message, expires_at_s=now + will.expiry_s)


class MqttDispatch:
    """Messages of QoS 0 reach other sites by pub/sub. The shell appends all others to the log."""

    def __init__(self, space: BrokerSpace, realm: BrokerRealm, events: BrokerEvents, patterns: PatternIndex) -> None:
        self.space = space
        self.realm = realm
        self.events = events
        self.table: RoutingTable = RoutingTable(
            patterns,
            lambda peer, name: realm.allows(peer, RightKind.SUBSCRIBE, name),
            realm.is_confined,
            realm.wants_copies,
            events.on_reader,
        )
        self.on_room_changed: Callable[[], None] = lambda: None
        """Called when `SharedGroup.is_full` changes."""
        self.are_values_confirmed: Callable[[], bool] = lambda: True
        """Whether the site's retained messages follow those of the realm."""
        self.awaits_values: bool = False
        """Whether the site is starting, and fetches the retained messages that it has missed."""
        self.local_values: LocalValues = LocalValues(space)
        self.jobs: WaitingJobs = WaitingJobs(space)
        self.taken: TakenJobs = TakenJobs()
        self.is_stopping: bool = False
        space.on_room = self.hand_out

    def may_publish(self, route: TopicRoute) -> bool:
        """Whether this node has the right to publish to a topic."""
        return route.is_local or self.realm.allows(self.realm.own, RightKind.PUBLISH, route.name)

    def may_pass_on(self, route: TopicRoute, message: MqttMessage) -> bool:
        """Whether a message may leave this site. Without a sealing rule, the site does not know who may read it."""
        return self.may_publish(route) and (not message.is_sealed or self.realm.seals(route.name))

    def updated_sites(self, route: TopicRoute) -> list[MqttSite]:
        """Return the sites that get a message in an update, behind those that an earlier release has stored."""
        return [each for each in route.sites if each.has_unshared]

    def publish(
        self, route: TopicRoute, message: MqttMessage, author: MqttSession | None, now: float
    ) -> Sequence[MqttSite]:
        """Deliver a message that starts at this site, and return its `updated_sites`."""
        whole = replace(route, targets=route.targets + route.site_targets) if route.site_targets else route
        self.to_sessions(whole, message, author, now)
        if message.retain and self.table.is_confined(route.name):
            self.local_values.put(route.name, message)
        elif message.retain:
            self.events.on_own_value(route.name)
        updated = self.updated_sites(route) if route.sites and (message.qos or message.will_id) else ()
        for site in updated:
            site.deliver(BacklogEntry(message, message.qos))
            self.realm.wake(site)
        for group in route.groups:
            self.to_group(group, self.sites_of(group, message), message, now)
        return updated

    def publish_for_client(self, message: MqttMessage, now: float) -> None:
        """Publish a message in a client's place, also to native subscribers."""
        route = self.table.route(message.topic)
        if self.may_publish(route):
            updated = [each.peer for each in self.publish(route, message, None, now)]
            if not route.is_local:
                if message.will_id:  # the commit that removes it from its session must not be the end of it
                    self.space.journal.put(f"{WILL_KEY}{message.will_id}", lambda: (message, updated))
                self.realm.publish_soon(route.name, message, updated)

    def will_published(self, will_id: int) -> None:
        """Note that the log has a will of this site."""
        self.space.journal.put(f"{WILL_KEY}{will_id}", None, is_urgent=False)

    def to_sessions(self, route: TopicRoute, message: MqttMessage, author: MqttSession | None, now: float) -> None:
        """Deliver to the local subscriptions that are not shared."""
        is_shared = len(route.targets) > 1 and message.qos and len(message.payload) >= SHARED_BYTES_MIN
        shared = SharedPayload(len(message.payload)) if is_shared else None
        for each in route.targets:
            target = each.for_own if each.session is author else each
            if target is not None:
                qos, retain = message.qos and min(message.qos, target.qos), message.retain and target.keeps_retain
                target.session.deliver(BacklogEntry(message, qos, retain, target.identifiers), now, shared)

    def sites_of(self, group: SharedGroup, message: MqttMessage) -> list[MqttSite]:
        """Return the sites of a group to which this node may send a message."""
        route = self.table.route(message.topic)
        return [each for each in group.sites if each in route.sites] if self.may_pass_on(route, message) else []

    def to_group(
        self, group: SharedGroup, sites: list[MqttSite], message: MqttMessage, now: float, *, is_owed: bool = False
    ) -> None:
        """Deliver to one client of a shared subscription, here or at one of the sites, or wait until one has room."""
        if message.qos and (self.jobs.first(group.text) is not None or group.is_busy(sites)):
            self.jobs.add(group.text, message, is_owed=is_owed)
        else:
            self._assign(group, sites, message, now)
        self.hand_out(group.text, now)

    def expect_workers(self, now: float) -> None:
        """Keep the jobs of the sessions that this daemon's stop or crash ends."""
        self.jobs.expect_workers([*self.table.groups, *self.jobs.backlogs], now)

    def prepare_stop(self, now: float) -> None:
        """Pass all jobs on from now on. Those that stayed would be moved, and be repeated at this site's return."""
        self.is_stopping = True
        self.expect_workers(now)
        for text in list(self.jobs.backlogs):
            self.hand_out(text, now)

    def _may_hand_out(self, group: SharedGroup, sites: list[MqttSite], job: MqttMessage) -> bool:
        active = group.active(sites)
        if self.is_stopping and not (
            group.connected() or self.has_undeclared_site(group, self.table.route(job.topic).name)
        ):
            return bool(active) and all(each.backlog.has_room(2 * message_bytes(job)) for each in active)
        return bool(active or group.connected()) and not group.is_busy(sites)

    def hand_out(self, text: str, now: float) -> None:
        """Give the waiting jobs of a shared subscription to the connected workers that have room."""
        if (group := self.table.groups.get(text)) is None:
            return
        while (message := self.jobs.first(text)) is not None:
            sites = self.sites_of(group, message)
            if not self._may_hand_out(group, sites, message):
                break
            self.jobs.remove_first(text)
            if group in self.table.route(message.topic).groups:
                self._assign(group, sites, message, now)
            else:  # another site has sent it under a filter that does not match
                self.space.lose("messages_dropped_denied", qos=message.qos)
        if group.review_room():
            self.on_room_changed()

    def review_windows(self, now: float) -> None:
        """Give more jobs to workers that may be waiting for a whole batch."""
        for group in list(self.table.groups.values()):
            if group.window.review(group.connected(), now, is_busy=group.is_busy(list(group.sites))):
                self.hand_out(group.text, now)

    def _assign(self, group: SharedGroup, sites: list[MqttSite], message: MqttMessage, now: float) -> None:
        chosen = group.choose(sites, self.table.route(message.topic).name)
        if isinstance(chosen, MqttSession):
            options = group.sessions[chosen]
            retain = message.retain and options.retain_as_published
            chosen.deliver(
                BacklogEntry(message, min(message.qos, options.qos), retain, options.identifiers, group.text), now
            )
        elif chosen is not None and (message.qos or chosen.is_up):
            if message.qos and not message.job_id:
                message = replace(message, job_id=chosen.own_run + chosen.backlog.last)
            self.taken.forget(message.job_id)
            chosen.deliver(BacklogEntry(message, message.qos, share=group.text))
            self.realm.wake(chosen)
        elif chosen is None:
            self.space.lose("messages_dropped_denied", qos=message.qos)

    def take_job(self, text: str, job: MqttMessage, now: float, *, is_late: bool) -> bool:
        """Take a job for which its author has chosen this site. Returns False if it has met a full backlog."""
        if self.taken.is_repeat(job):
            return True
        group, dropped = self.table.groups.get(text), self.space.counts["messages_dropped_backlog_full"]
        self.taken.add(job.job_id, is_late=is_late)
        if group is not None and (group.sessions or self.sites_of(group, job)):
            self.to_group(group, [] if group.connected() else self.sites_of(group, job), job, now)
        else:  # its workers have just left, or have yet to return after a restart
            self.jobs.expect_workers([text], now)
            self.jobs.add(text, job)
        if is_refused := self.space.counts["messages_dropped_backlog_full"] > dropped:
            self.taken.forget(job.job_id)
        return not is_refused

    def has_undeclared_site(self, group: SharedGroup, name: str) -> bool:
        """Whether one of a group's sites has no table here yet, so that the log cannot give it a topic's jobs."""
        return not all(self.realm.has_table(each.peer, name) for each in group.sites)

    def reassign(self, session: MqttSession, now: float) -> None:
        """Give the shared messages of a disconnected session to others: to connected ones, or any if it has ended."""
        for seq, entry in session.movable():
            if (group := self.table.groups.get(entry.share)) is not None:
                sites = self.sites_of(group, entry.message)
                if group.connected() or group.active(sites) or session.is_over:
                    session.finish(seq)
                    session.save_progress()
                    self.to_group(group, sites, entry.message, now)
            elif session.is_over and not session.record.expiry_s:
                session.finish(seq)
                self.jobs.add(entry.share, entry.message)

    def rebalance(self, group: SharedGroup, now: float) -> None:
        """Act on a group that may have a connected client again."""
        for session in group.sessions:
            if session.outlet is None:
                self.reassign(session, now)
        for site in group.sites:
            if not site.is_up and (group.connected() or group.active(group.sites)):
                self._take_back(site, group, now)
        self.hand_out(group.text, now)

    def _take_back(self, lost: MqttSite, group: SharedGroup, now: float) -> None:
        """Give a lost site's messages to connected clients. It may have got some, so those of QoS 2 must wait."""
        for seq, entry in list(lost.backlog.entries.items()):
            if entry.share == group.text and entry.qos == 1:
                sites = self.sites_of(group, entry.message)
                if group.connected() or group.active(sites):
                    lost.backlog.finish(seq)
                    self.taken.add(entry.message.job_id, is_late=True)
                    self.to_group(group, sites, entry.message, now)
