"""The sessions of one daemon: their start and end, their subscriptions and their wills."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, Protocol

from cachetools import FIFOCache
from msgspec import Struct
from msgspec.structs import replace

from dep2p.protocols.delivery.sender_keys import will_id_for
from dep2p.protocols.fairness.shares import SHARE_OF_FREE
from dep2p.protocols.mqtt.acl import AclRights
from dep2p.protocols.mqtt.backlog import BacklogEntry, BrokerSpace, stored_entry
from dep2p.protocols.mqtt.dispatch import MqttDispatch, will_message
from dep2p.protocols.mqtt.failover import Failover, FailoverRules
from dep2p.protocols.mqtt.federation import Federation, counted_from, random_id
from dep2p.protocols.mqtt.namesakes import Namesakes
from dep2p.protocols.mqtt.outlet import Outlet
from dep2p.protocols.mqtt.packets import FilterOptions, MqttMessage, Will
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode
from dep2p.protocols.mqtt.session import MqttSession, SessionRecord, namesake_key
from dep2p.protocols.mqtt.set_aside import SetAside
from dep2p.protocols.mqtt.site import SHARES_MAX, MqttSite
from dep2p.protocols.mqtt.topics import TopicFilter, is_hidden, is_local, parse_filter
from dep2p.protocols.queues.records import MessageRow
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightKind, RightSet, denial_text, includes
from dep2p.types import Rng

_SPARKPLUG: Final = b"spBv1.0/"
_LEVEL_BYTES: Final = 320
"""The memory that each level of a filter may take in the routing table."""
_WITHHELD_MAX: Final = 16_384


class MqttLimits(Struct, frozen=True, kw_only=True):
    """The settings of [mqtt] that the broker applies."""

    packet_bytes_max: int
    sessions_max: int
    session_expiry_max_s: int


class ClientAccess(Struct, frozen=True):
    """The name of a client's token, and its rights. By default, those of a client that needs none."""

    token: str = ""
    rights: RightSet = ALL_RIGHTS
    mount: str = ""
    """The prefix of its listener."""


class LoginRights(Protocol):
    """Returns the present rights of a token's name, or of a user's client; None if no client can connect with it."""

    def __call__(self, token: str, client_id: str = "", owns_id: bool = True, /) -> RightSet | None: ...


def _filter_bytes(text: str) -> int:
    return _LEVEL_BYTES * (text.count("/") + 2) + 3 * len(text)


def _may_subscribe(rights: RightSet, parsed: TopicFilter) -> bool:
    """A client with part of a filter gets that part. In a shared subscription, it may be chosen for any message."""
    if parsed.is_shared:
        return rights.allows(RightKind.SUBSCRIBE, parsed.names[0])
    return isinstance(rights, AclRights) or any(rights.within(RightKind.SUBSCRIBE, name) for name in parsed.names)


class MqttBroker:
    """The broker of one realm on one daemon. Times are Unix seconds."""

    def __init__(
        self, dispatch: MqttDispatch, limits: MqttLimits, rights_of: LoginRights, failover: FailoverRules, rng: Rng
    ) -> None:
        self.dispatch = dispatch
        self.limits = limits
        self.space: BrokerSpace = dispatch.space
        self.sessions: dict[str, MqttSession] = {}
        self.aside: SetAside = SetAside(self.space)
        self.failover: Failover = Failover(dispatch, self.sessions, self._end_moved, failover)
        self.federation: Federation = Federation(dispatch, self.failover, rng)
        self.needs_new_cover: bool = False
        """Whether the node may follow more names than the clients need."""
        self.rights_of = rights_of
        self.namesakes: Namesakes = Namesakes(lambda login: self.rights_of(login) is not None)
        self.sys_values: dict[str, MqttMessage] = {}
        """The broker's own retained messages, by native name."""
        self._withheld = FIFOCache[str, int](_WITHHELD_MAX)
        """By native name, a hash of the retained will of a client that has left without the right to publish it."""
        self._by_token: dict[str, dict[MqttSession, None]] = {}
        self._table = dispatch.table
        self._rng = rng
        self._due: dict[MqttSession, float] = {}

    # Sessions

    def new_client_id(self) -> str:
        """Return an id for a client that has none."""
        return f"auto{self._rng.randbytes(9).hex()}"

    def open(
        self, client_id: str, access: ClientAccess, is_clean: bool, expiry_s: int, now: float
    ) -> tuple[MqttSession, bool]:
        """Return a client's session, and whether it existed. Closes its previous connection. Raises MqttError."""
        key = self._key_for(client_id, access.token)
        if (old := self.sessions.get(key)) is not None:
            if old.outlet is not None:
                old.outlet.close(MqttError(ReasonCode.SESSION_TAKEN_OVER, "another client uses the same client id"))
                self.detach(old, now)
            else:
                self._review(old, now)
            if not old.is_over and is_clean:
                self._end_clean(old, now)
            elif not old.is_over and (access.token, access.mount) != (old.record.token, old.record.mount):
                self.space.lose("messages_dropped_denied", self.end(old, now), client_id=old.client_id)
        elif not self._has_room(access.token):
            self._end_revoked(now)
            if not self._has_room(access.token):
                raise MqttError(ReasonCode.QUOTA_EXCEEDED, "there are too many sessions: raise mqtt.sessions_max")
        session = self.sessions.get(key)
        if session is None:
            partition = self.space.journal.new_partition() if expiry_s else 0
            record = SessionRecord(access.token, access.rights.to_wire(), partition, mount=access.mount)
            if old is not None and old.record.token == access.token:
                record.rank = old.record.rank  # a clean start does not give the id away
            else:
                record.rank = self.namesakes.next_rank(client_id)
            session = self.add(key, record, access.rights)
            session.is_unused = True
        if len(namesakes := self.namesakes.of(client_id)) > 1:
            self.refresh_rights(namesakes)
        elif session.rights != access.rights:
            self._change_rights(session, access.rights)
        # A client that has given up on a CONNACK would take the empty session for the one from another site.
        may_mislead = session.is_unused and any(
            self.failover.must_tell(site, session) for site in self.federation.sites.values()
        )
        is_present = session is old and not (session.record.is_restored or may_mislead)
        session.record.expiry_s, session.record.is_restored = expiry_s, False
        return session, is_present

    def _key_for(self, client_id: str, login: str) -> str:
        """Choose a client's session, so that no login reads or ends that of another valid one. Raises MqttError."""
        own_key, holder = namesake_key(client_id, login), self.sessions.get(client_id)
        if own_key in self.sessions:
            return own_key
        if holder is None or holder.record.token == login:
            return client_id
        has_full_access, is_abandoned = not login, self.rights_of(holder.record.token) is None
        if has_full_access or is_abandoned:
            return client_id
        if holder.outlet is not None or client_id.startswith("$"):  # such as $bridge
            raise MqttError(ReasonCode.NOT_AUTHORIZED, "another login is using the client id: choose another id")
        return own_key

    def _has_room(self, token: str) -> bool:
        """No token gets more sessions than stay free, or a device with ever new client ids would lock all out."""
        held = len(self._by_token.get(token, ())) if token else 0
        return held < self.limits.sessions_max - len(self.sessions)

    def _end_revoked(self, now: float) -> None:
        for token in [each for each in self._by_token if self.rights_of(each) is None]:
            for session in [each for each in self._by_token[token] if each.outlet is None]:
                self.space.lose("messages_dropped_denied", self.end(session, now), client_id=session.client_id)

    def add(self, key: str, record: SessionRecord, rights: RightSet) -> MqttSession:
        """Add a new or a stored session."""
        prefix = self.space.prefix.mounted(record.mount)
        filters = {prefix.filter(text, record.prefix): options for text, options in record.filters.items()}
        record = replace(record, filters={}, prefix=prefix.text)
        session = self.sessions[key] = MqttSession(self.space, key, record, rights)
        self._by_token.setdefault(record.token, {})[session] = None
        self.namesakes.add(session)
        for text, options in filters.items():
            try:
                self._add_filter(session, text, parse_filter(text), options)
            except MqttError:  # a new prefix has made it too long
                self.space.counts["subscriptions_refused"] += 1
        return session

    def _present_rights(self, session: MqttSession) -> RightSet | None:
        owns_id = self.namesakes.other_owner(session) is None
        return self.rights_of(session.record.token, session.client_id, owns_id)

    def refresh_rights(self, sessions: Iterable[MqttSession]) -> None:
        """Give sessions the rights that their logins have now."""
        for session in sessions:
            rights, will = self._present_rights(session), session.record.will
            if rights is not None and rights != session.rights:
                self._change_rights(session, rights)
                if will is not None and not rights.allows(
                    RightKind.PUBLISH, self._table.route(will.message.topic).name
                ):
                    self.take_will(session)

    def _change_rights(self, session: MqttSession, rights: RightSet) -> None:
        """Apply new rights to a session's subscriptions and to the messages that wait for it."""
        session.rights, session.record.rights = rights, rights.to_wire()
        self._table.forget_routes()
        for text in [text for text in session.record.filters if not _may_subscribe(rights, parse_filter(text))]:
            self.unsubscribe(session, text)
        self._drop_denied(session, list(session.backlog.entries))
        self.needs_new_cover = True
        for text in session.record.filters:
            with suppress(MqttError):  # the next review of the cover tries again, and counts its failure
                self._follow(session, parse_filter(text))

    def take_page(
        self, session: MqttSession, seqs: range, rows: Iterable[MessageRow], payloads: Mapping[int, bytes], now: float
    ) -> None:
        """Send entries that were only on disk. The client's rights may have changed meanwhile."""
        entries = {row.seq: stored_entry(row)[0] for row in rows}
        loaded = list(filter(session.backlog.is_unread, seqs))
        for seq in loaded:
            session.backlog.load(seq, entries.get(seq), payloads)
        self._drop_denied(session, loaded)
        session.send_backlog(now)

    def _drop_denied(self, session: MqttSession, seqs: list[int]) -> None:
        for seq in seqs:
            entry = session.backlog.entries.get(seq)
            if entry is not None and not session.may_read(self._table.route(entry.message.topic).name):
                self.space.lose("messages_dropped_denied")
                session.finish(seq)

    def attach(self, session: MqttSession, outlet: Outlet, will: Will | None, connack: bytes, now: float) -> None:
        """Connect a client to its session. It is accepted once the session and the will are on disk."""
        self._due.pop(session, None)
        self._set_will(session, will)
        session.record.left_at_s = None
        self.failover.stamp(session, now)
        self.federation.connected(session)
        outlet.token = session.record.token
        outlet.put(connack, session.save())
        outlet.is_accepted = True
        session.attach(outlet)
        session.send_backlog(now)
        session.resend_releases(now)
        self._presence_changed(session, now)

    def detach(self, session: MqttSession, now: float) -> None:
        """Act on the end of a session's connection, or on a stored session after a start."""
        session.attach(None)
        if session.record.left_at_s is None:
            session.record.left_at_s = now
            session.save()
        self._presence_changed(session, now)
        self._review(session, now)

    def _dismiss(self, session: MqttSession, error: MqttError, now: float) -> None:
        """End the connection of a client that is known to be alive, and so without its will."""
        self.take_will(session)
        if session.outlet is not None:
            session.outlet.close(error)
            self.detach(session, now)

    def _end_moved(self, session: MqttSession, now: float) -> None:
        self._dismiss(session, MqttError(ReasonCode.SESSION_TAKEN_OVER, "the client has moved to another site"), now)
        if not session.is_over:
            self.space.lose("messages_dropped_client_moved", self.end(session, now), client_id=session.client_id)

    def end_by_order(self, session: MqttSession, now: float) -> int:
        """End a session and its connection for an operator. Return how many messages are lost with it."""
        if session.outlet is not None:
            session.outlet.close(MqttError(ReasonCode.ADMINISTRATIVE_ACTION, "an operator has ended the session"))
            session.attach(None)
        lost = self.end(session, now)
        self.space.lose("messages_dropped_by_operator", lost)
        return lost

    def drop_by_order(self, session: MqttSession, seqs: list[int], now: float) -> None:
        """Drop waiting messages for an operator. If the connection has one of them, it ends."""
        if not seqs:
            return
        if seqs[0] <= session.progress.sent:
            self._dismiss(session, MqttError(ReasonCode.ADMINISTRATIVE_ACTION, "an operator has dropped messages"), now)
        for seq in seqs:
            session.backlog.drop(seq)
        session.save_progress()
        self.space.lose("messages_dropped_by_operator", len(seqs))

    def _presence_changed(self, session: MqttSession, now: float) -> None:
        for text in session.record.filters:
            if (group := self._table.groups.get(text)) is not None:
                self.federation.interest_changed()
                self.dispatch.rebalance(group, now)

    def on_time(self, now: float) -> None:
        """Publish the wills and end the sessions that are due."""
        for session in [session for session, at_s in self._due.items() if at_s <= now]:
            self._review(session, now)
        self.federation.ask_about_jobs(now)
        self.failover.on_time(now)
        self.dispatch.jobs.drop_expired(now)
        self.dispatch.review_windows(now)
        self.dispatch.jobs.keep_only(self._table.groups, now)

    def follow_clock(self, step_s: float, started_s: float, now: float) -> None:
        """Keep the length of each absence that began in this run, although the clock was set.

        For an earlier one, the step may be time switched off. But this run's readings wait for bridges and sites.
        """
        for session in self._due:
            record = session.record
            if record.left_at_s is not None and (record.left_at_s >= started_s or record.origin):
                record.left_at_s += step_s
                self._due[session] += step_s
                session.save()
        for site in self.federation.sites.values():
            if site.record.down_at_s is not None:
                site.record.down_at_s += step_s
                site.save()
        if step_s > 0:  # a message is stored with the time at which it expires, so it cannot follow
            self.drop_expired(now - step_s)
            rightly_expired = self.space.counts["messages_expired"]
            self.drop_expired(now)
            self.space.lose("messages_dropped_clock_set", self.space.counts["messages_expired"] - rightly_expired)

    def drop_expired(self, now: float) -> None:
        """Free the room of expired messages, which all sessions share. It visits each, so call it every few seconds."""
        for session in self.sessions.values():
            session.drop_expired(now)

    def _review(self, session: MqttSession, now: float) -> None:
        record = session.record
        left_at_s = record.left_at_s = counted_from(record.left_at_s, now)
        if now >= left_at_s + record.expiry_s:
            if record.expiry_s:
                self.space.lose("messages_dropped_session_expired", self.end(session, now), client_id=session.client_id)
            else:
                self._end_clean(session, now)
            return
        if record.will is not None and now >= left_at_s + record.will.delay_s:
            self._publish_will(session, now)
        wait_s = record.expiry_s if record.will is None else min(record.expiry_s, record.will.delay_s)
        self._due[session] = left_at_s + wait_s

    def _end_clean(self, session: MqttSession, now: float) -> None:
        """The client has given up its own messages, but its jobs were for the whole group."""
        self.space.lose(
            "messages_dropped_worker_gone", self.end(session, now, only_jobs=True), client_id=session.client_id
        )

    def end(self, session: MqttSession, now: float, *, only_jobs: bool = False) -> int:
        """Delete a session that has no connection. Return how many of its messages no client has confirmed or gets."""
        del self.sessions[session.key]
        del self._by_token[session.record.token][session]
        if not self._by_token[session.record.token]:
            del self._by_token[session.record.token]
        self._due.pop(session, None)
        session.is_over = True
        for text in list(session.record.filters):
            self.unsubscribe(session, text)
        self.dispatch.reassign(session, now)
        self._publish_will(session, now)
        unread, expired = session.count_unconfirmed(now, only_jobs=only_jobs)
        self.space.counts["messages_expired"] += expired
        if unread:
            self.space.events.on_left_behind(session.client_id, unread)
        session.discard()
        self.namesakes.remove(session)
        self.refresh_rights(self.namesakes.of(session.client_id))
        self.dispatch.jobs.keep_only(self._table.groups, now)
        return unread

    # Wills

    def _set_will(self, session: MqttSession, will: Will | None) -> None:
        self.take_will(session)
        if will is not None:
            self._withheld.pop(self._table.route(will.message.topic).name, None)
            will_id = will_id_for(session.record.origin or session.client_id, random_id(self._rng))
            will = session.record.will = replace(will, message=replace(will.message, will_id=will_id))
            delay_s = min(will.delay_s, session.record.expiry_s)
            self.federation.lodge(will.message.will_id, replace(will, delay_s=delay_s))

    def renew_wills(self) -> None:
        """Give new ids to wills that were published wrongly. Other leaves would take the true ones for repetitions."""
        for session in self.sessions.values():
            if session.outlet is not None and session.record.will is not None:
                status = session.status
                self._set_will(session, session.record.will)
                session.status = status
                session.save()

    def take_will(self, session: MqttSession) -> Will | None:
        """Remove a session's will, here and at the other sites."""
        will, session.record.will, session.status = session.record.will, None, None
        if will is not None:
            self.federation.lodge(will.message.will_id, None)
            session.save()
        return will

    def withhold_will(self, session: MqttSession) -> None:
        """Remove the will of a client that may no longer publish it."""
        will = self.take_will(session)
        if will is not None and will.message.retain:
            self._withheld[self._table.route(will.message.topic).name] = hash(will.message.payload)
            self.dispatch.events.on_withheld(session, will)

    def has_withheld_will(self, name: str, payload: bytes) -> bool:
        """Whether such a will is true, since its client is gone, although this site has not published it."""
        return self._withheld.get(name) == hash(payload)

    def _publish_will(self, session: MqttSession, now: float) -> None:
        will, rights = session.record.will, self._present_rights(session)
        if will and rights is not None and rights.allows(RightKind.PUBLISH, self._table.route(will.message.topic).name):
            self.take_will(session)
            self.space.counts["wills_published"] += 1
            self.dispatch.publish_for_client(will_message(will, now), now)
        else:
            self.withhold_will(session)

    def restore_statuses(self, is_replaced: Callable[[str, Will], bool], now: float) -> None:
        """Undo the retained wills that another site published for clients that are still connected."""
        for session in self.sessions.values():
            status, will = session.status, session.record.will
            if not session.outlet:
                continue
            if status and will and is_replaced(self._table.route(status.topic).name, will):
                self.dispatch.publish_for_client(status, now)

    def prompt_births(self, site: MqttSite, now: float) -> None:
        """Disconnect the clients whose wills a site has wrongly delivered, and that only they can undo.

        A client that would lose waiting messages with its session is spared. Sparkplug's commands have QoS 0.
        """
        error = MqttError(ReasonCode.UNSPECIFIED_ERROR, "another site has published the will: connect again")
        for session in list(self.sessions.values()):
            record, will = session.record, session.record.will
            if session.outlet is None or will is None:
                continue
            is_retained_state = will.message.retain or session.status
            if is_retained_state:
                continue
            topic = will.message.topic
            would_lose = not record.expiry_s and any(each.qos for each in record.filters.values())
            is_read = any(
                site.peer in (each.peer, each.is_indirect and each.record.interest.hub)
                for each in self._table.route(topic).sites
            )
            if is_read and (_SPARKPLUG in topic or not would_lose):
                self._dismiss(session, error, now)

    # Subscriptions

    def subscribe(self, session: MqttSession, text: str, options: FilterOptions) -> tuple[str, ...]:
        """Add or replace a subscription. Returns the patterns whose retained messages are due. Raises MqttError."""
        parsed, is_new = parse_filter(text), text not in session.record.filters
        if not _may_subscribe(session.rights, parsed):
            raise MqttError(ReasonCode.NOT_AUTHORIZED, denial_text("the token", RightKind.SUBSCRIBE, parsed.names[0]))
        if is_new and not self.space.has_room(session.filter_bytes, _filter_bytes(text), session.record.token):
            raise MqttError(ReasonCode.QUOTA_EXCEEDED, "the subscriptions take too much memory")
        if parsed.is_shared and not self._may_share(session.record.token, text):
            raise MqttError(
                ReasonCode.QUOTA_EXCEEDED,
                f"a daemon can have {SHARES_MAX} shared subscriptions, and a token must leave some for others",
            )
        self._follow(session, parsed)
        self._add_filter(session, text, parsed, options)
        if parsed.is_shared and options.qos:
            session.store_backlog()
        wants_retained = options.retain_handling == 0 or (options.retain_handling == 1 and is_new)
        return parsed.names if wants_retained and not parsed.is_shared else ()

    def _follow(self, session: MqttSession, parsed: TopicFilter) -> None:
        if not session.record.is_site_only:
            self.dispatch.realm.follow(parsed.names, session.rights, is_shared=parsed.is_shared)

    def _may_share(self, token: str, text: str) -> bool:
        used = {each.text: each.sessions for each in self._table.groups.values() if each.sessions}
        if text in used:
            return True
        held = sum(any(each.record.token == token for each in sessions) for sessions in used.values()) if token else 0
        return held < SHARE_OF_FREE * (SHARES_MAX - len(used))

    def _add_filter(self, session: MqttSession, text: str, parsed: TopicFilter, options: FilterOptions) -> None:
        if text not in session.record.filters:
            self._charge(session, _filter_bytes(text))
            session.shares += (text,) * parsed.is_shared
        session.record.filters[text] = options
        if parsed.is_shared:
            self._table.group(text).sessions[session] = options
            self.federation.interest_changed()
        else:
            self._table.add(parsed.names, (session, text))

    def _charge(self, session: MqttSession, size: int) -> None:
        session.filter_bytes += size
        self.space.charge(size, session.record.token)

    def catch_up(self, session: MqttSession, text: str, patterns: tuple[str, ...], now: float) -> None:
        """Send a new subscription its retained messages, or what has waited for a shared one."""
        options = session.record.filters[text]
        for pattern in patterns:
            parts = session.rights.within(RightKind.SUBSCRIBE, pattern)
            for name, message in dict(each for part in parts for each in self._retained(part)).items():
                if session.may_read(name) and not is_hidden(pattern, name):
                    session.deliver(
                        BacklogEntry(message, min(message.qos, options.qos), True, options.identifiers), now
                    )
        if (group := self._table.groups.get(text)) is not None:
            self.dispatch.rebalance(group, now)

    def _retained(self, pattern: str) -> Iterable[tuple[str, MqttMessage]]:
        if is_local(pattern):
            return [each for each in self.sys_values.items() if includes(pattern.split("."), each[0].split("."))]
        return self.dispatch.realm.retained(pattern)

    def unsubscribe(self, session: MqttSession, text: str) -> bool:
        """Remove a subscription, and return whether it existed."""
        if session.record.filters.pop(text, None) is None:
            return False
        self._charge(session, -_filter_bytes(text))
        self.needs_new_cover = True
        if (parsed := parse_filter(text)).is_shared:
            session.shares = tuple(each for each in session.shares if each != text)
            self._table.leave_group(text, session)
            self.federation.interest_changed()
        else:
            self._table.remove(parsed.names, (session, text))
        return True
