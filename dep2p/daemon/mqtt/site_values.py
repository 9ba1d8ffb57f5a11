"""Connects the `ValueDoor` to the node's copy of the retained values, and reads from headers which log it must await.

The copy and the sessions are in different files. A value that stored sessions lack is therefore committed with a mark,
which is cleared only after they have committed it too.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from dep2p.base.topic_patterns import PatternSet, has_wildcard
from dep2p.daemon.mqtt.headers import FOLLOWER_TTL_S, comes_by_link, mqtt_message, mqtt_topic, will_id_of
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.history.capture.last_values import stamp_of
from dep2p.node.history.retained.keepers import ValueNews
from dep2p.node.history.retained.service import RetainedValues
from dep2p.node.history.retained.site_tags import is_in_place_of, is_in_update, is_not_logged_for, lists_sites
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import TopicRoute
from dep2p.protocols.mqtt.site import MqttSite
from dep2p.protocols.mqtt.value_door import StampedMessage, ValueDebt, ValueDoor, ValueVersion
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId, peer_id_bytes

_ASK_S: Final = 10.0
"""The pause between questions to an awaited site. Most records come sooner, and a question may cost a connection."""


def stamped(message: MqttMessage, author: PeerId | None, seqno: int, headers: MessageHeaders) -> StampedMessage:
    """Return a retained message of the realm as the door takes it."""
    version = ValueVersion(stamp_of(headers), seqno, b"" if author is None else peer_id_bytes(author))
    if OwnHeader.MQTT_QOS not in headers.own:
        return StampedMessage(message, version)
    return StampedMessage(message, version, author, _client_of(headers), OwnHeader.MQTT_WILL in headers.own)


def _client_of(headers: MessageHeaders) -> str:
    return str(headers.own.get(OwnHeader.MQTT_CLIENT, ""))


class SiteValues:
    """It is the door's `StoredValues`."""

    def __init__(self, values: RetainedValues, broker: MqttBroker, clock: Callable[[], float]) -> None:
        self._values = values
        self._dispatch = broker.dispatch
        self._sites = broker.federation.sites
        self._journal = broker.space.journal
        self._own = broker.dispatch.realm.own
        self._clock = clock
        self._tickets: dict[str, int] = {}
        """For each marked value that the sessions have got: the commit that stores it."""
        self._for_next_broker: set[str] | None = None
        """Once this broker has closed: the topics whose values have come since."""
        self._restored_names: set[str] = set()
        self._restored_patterns = PatternSet[str]()
        """What the sessions of an earlier run had subscribed to. The door does not know what they got then."""
        self.door: ValueDoor = ValueDoor(broker.dispatch.table, self, self._send)

    def _send(self, route: TopicRoute, message: MqttMessage, now: float) -> None:
        self._dispatch.to_sessions(route, message, None, now)

    def start(self) -> None:
        """Take the values that came while no broker ran, or that the last one has not delivered."""
        for name in self._dispatch.table.unshared_names():
            if has_wildcard(name):
                self._restored_patterns.add(tuple(name.split(".")), name)
            else:
                self._restored_names.add(name)
        for name in sorted(self._values.owed):
            if (value := self._stored(name)) is not None and value.sender is not None:
                self.take_value(ValueNews(name, value.sender, value.headers, has_message=False, is_change=True))

    def close(self) -> None:
        """Leave the values that come while the node drains to the next broker. Idempotent."""
        if self._for_next_broker is None:
            self._for_next_broker = set()

    # What arrives

    async def store(self, arrivals: Sequence[Arrival]) -> None:
        """Commit the values of one lane's records, so that no keeper need send them too."""
        aged: list[tuple[RpcMessage, int]] = []
        for each in arrivals:
            if each.signed is not None and self._brings_value(each):
                each.signed.prove(each.message, each.index)
                aged.append((each.message, each.age_s * 1_000))
        if aged:
            await self._values.take_live(arrivals[0].author, aged)

    def _brings_value(self, arrival: Arrival) -> bool:
        headers, author = arrival.message.headers, arrival.author
        if OwnHeader.RETAIN not in headers.own or not arrival.is_from_client or author == self._own:
            return False
        return not (is_in_update(headers, self._own) or is_not_logged_for(headers, author, self._own))

    def replace_outdated(self, now: float) -> None:
        """Give the sessions the current value of each topic whose retained message was outdated, and so was withheld.

        Call it after a batch, which so costs one value for each topic, and before each wait within one.
        """
        self.door.settle(now)

    def take_message(self, route: TopicRoute, message: StampedMessage, now: float) -> None:
        """Pass a retained message through the door. Call `replace_outdated` after the last one of a batch."""
        if not self.door.take_message(route, message, now):
            self._dispatch.space.counts["messages_dropped_overtaken"] += 1

    def take_value(self, news: ValueNews) -> bool:
        """Pass a value through the door as it is stored, and return whether it needs the mark."""
        name, is_local = news.topic, news.has_message and news.author == self._own
        if is_local and not self.door.has_delivered(name):  # the sessions have it from its client
            return False
        if not (news.is_change or self._may_be_ahead(name)):
            return name in self._values.owed
        if self._for_next_broker is not None:
            self._for_next_broker.add(name)
            return not news.has_message
        try:
            route = self._dispatch.table.route(mqtt_topic(name))
        except MqttError:  # this node allows longer names than MQTT clients can use
            return False
        if route.is_local:
            return False
        appended = self._journal.appended
        self._tickets.pop(name, None)
        self.door.take_value(route, self._awaited_site(news))
        self.door.settle(self._clock())
        if name in self.door.held:  # a record needs no mark, since its lane repeats it after a crash
            return not news.has_message and any(each.qos and each.session.is_stored for each in route.targets)
        return self._journal.appended != appended

    def _may_be_ahead(self, name: str) -> bool:
        """Whether a session may have a value that the copy never had, and so needs its removal."""
        return self.door.is_ahead(name) or name in self._restored_names or bool(self._restored_patterns.match(name))

    def _awaited_site(self, news: ValueNews) -> PeerId | None:
        headers, author = news.headers, news.author
        if author == self._own:
            return None
        if OwnHeader.MQTT_LOST_SITE in headers.own and is_in_update(headers, self._own):
            lost = self._lost_site(headers)
            is_doubtful = lost is not None and (lost.is_up or will_id_of(headers) in lost.wills)
            return lost.peer if lost is not None and is_doubtful else None
        return author if news.has_message or self._is_logged_for_here(headers, author) else None

    def _is_logged_for_here(self, headers: MessageHeaders, author: PeerId) -> bool:
        if lists_sites(headers, author):
            return not is_not_logged_for(headers, author, self._own)
        return author in self._sites and comes_by_link(headers)

    def _lost_site(self, headers: MessageHeaders) -> MqttSite | None:
        return next((each for each in self._sites.values() if is_in_place_of(headers, each.peer)), None)

    # StoredValues

    def _stored(self, name: str) -> TopicMessage | None:
        return next(iter(self._values.current(name, with_removals=True)), None)

    def version_of(self, name: str) -> ValueVersion | None:
        version = self._values.version_of(name)
        return None if version is None else ValueVersion(*version)

    def value_of(self, name: str) -> StampedMessage | None:
        value = self._stored(name)
        if value is None or is_in_place_of(value.headers, self._own):  # this site is about to undo such a will
            return None
        message = mqtt_message(name, value.body, value.headers, value.received_at_s)
        return stamped(message, value.sender, value.seqno or 0, value.headers)

    def site_with_sequel(self, name: str, loser: StampedMessage) -> PeerId | None:
        value, site = self._stored(name), loser.site
        if value is None or site is None:
            return None
        is_same_client = value.sender == site and _client_of(value.headers) == loser.client
        is_coming = is_same_client and comes_by_link(value.headers) and self._is_logged_for_here(value.headers, site)
        return site if is_coming or is_in_place_of(value.headers, site) else None

    # What waits

    def clear_marks(self) -> None:
        """Clear the marks of the values that the sessions have committed."""
        delivered = sorted(set(self._values.owed).difference(self.door.held, self._for_next_broker or ()))
        self._tickets = {name: self._tickets.get(name, self._journal.ticket) for name in delivered}
        for name, ticket in self._tickets.items():
            if ticket <= self._journal.kept:
                self._values.clear_owed(name)

    async def ask_awaited_sites(self, has_sent_all: Callable[[PeerId], Awaitable[bool]]) -> None:
        """Release the values whose records have left their authors' logs, as after a restore. Runs until cancelled."""
        while True:
            debts = list(self.door.held.values())
            await trio.sleep(_ASK_S)
            answers: dict[PeerId, bool] = {}
            for debt in debts:
                if debt.awaited is None or self.door.held.get(debt.route.name) is not debt:
                    continue
                site = self._sites.get(debt.awaited)
                if site is not None and not self._may_be_dropped(debt, site):
                    if site.peer not in answers:
                        answers[site.peer] = not site.record.was_lost and await has_sent_all(site.peer)
                    if not answers[site.peer]:
                        continue
                self.door.release(debt, is_site_gone=site is None)
                self.door.settle(self._clock())

    def _may_be_dropped(self, debt: ValueDebt, site: MqttSite) -> bool:
        """Whether the awaited record has QoS 0, and its log will not keep it until it can be sent."""
        value = self._stored(debt.route.name)
        if debt.version is None or value is None or comes_by_link(value.headers):
            return False
        return not site.is_up or self._clock() - value.received_at_s > FOLLOWER_TTL_S
