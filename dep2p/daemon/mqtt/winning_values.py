"""After conflicting retained messages, makes sure that subscribers get the winning value last."""

from collections.abc import Sequence
from typing import Final

import trio
from msgspec import Struct

from dep2p.daemon.mqtt.headers import comes_by_link, leaves_out, mqtt_message, takes_value_from_record
from dep2p.delivery.arrival import Arrival
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.routing import TopicRoute
from dep2p.pubsub.capture.last_values import stamp_of
from dep2p.pubsub.retained.service import RetainedValues
from dep2p.types import PeerId

_QUIET_S: Final = 2.0
"""The winner's own live message may still be on its way."""
_VALUE_LAG_S: Final = 30.0
_TOPICS_MAX: Final = 65_536


class _Delivered(Struct):
    at_s: float
    author: PeerId | None
    """None for a program's message, which has no order with those of its site's clients."""
    stamp: int
    """0 for a will that this site has delivered for its lost author."""
    payload_hash: int


class WinningValues:
    """A message that has lost is still delivered, since it was acknowledged. The winner then follows it again."""

    def __init__(self, values: RetainedValues, broker: MqttBroker) -> None:
        self._values = values
        self._dispatch = broker.dispatch
        self._sites = broker.federation.sites
        self._last: dict[str, _Delivered] = {}

    async def store(self, arrivals: Sequence[Arrival]) -> None:
        """Keep the values that only one lane's records bring."""
        own, aged = self._dispatch.realm.own, list[tuple[RpcMessage, int]]()
        for each in arrivals:
            if each.signed is not None and each.author != own and takes_value_from_record(each.message, own):
                each.signed.prove(each.message, each.index)
                aged.append((each.message, each.age_s * 1_000))
        if aged:
            await self._values.take_live(arrivals[0].author, aged)

    def is_overtaken(self, message: TopicMessage) -> bool:
        """Whether the log has been faster than gossip with a later value of the same site."""
        stamp, last = stamp_of(message.headers), self._last.get(message.topic)
        if last is not None and last.author == message.sender:
            return last.stamp > stamp
        later = (
            each for each in self._values.current(message.topic, with_removals=True) if stamp_of(each.headers) > stamp
        )
        return any(each.sender == message.sender and comes_by_link(each.headers) for each in later)

    def note(self, route: TopicRoute, message: MqttMessage, author: PeerId | None, stamp: int) -> None:
        """Note a retained message from the realm, after its delivery."""
        if route.targets and len(self._last) < _TOPICS_MAX:
            self._last[route.name] = _Delivered(trio.current_time(), author, stamp, hash(message.payload))

    def forget(self, route: TopicRoute) -> None:
        """Note that subscribers get another retained message."""
        self._last.pop(route.name, None)

    def deliver(self, now: float) -> None:
        """Send the winners of the topics that have become quiet."""
        at_s = trio.current_time()
        for name, last in list(self._last.items()):
            lost = None if last.stamp or last.author is None else self._sites.get(last.author)
            if lost is not None and not lost.is_up:
                last.at_s = at_s + _VALUE_LAG_S  # once it is back, the site itself undoes most wills
            elif at_s >= last.at_s + _QUIET_S:
                values = self._values.current(name, with_removals=True)
                if values and stamp_of(values[0].headers) >= last.stamp:
                    del self._last[name]
                    self._correct(last, values[0], now)
                elif at_s >= last.at_s + _VALUE_LAG_S:
                    del self._last[name]

    def close(self, now: float) -> None:
        """Send the known winners at once, since the next broker will not know what the sessions got last."""
        for name, last in list(self._last.items()):
            for value in self._values.current(name, with_removals=True):
                if value.sender != last.author and stamp_of(value.headers) > last.stamp > 0:
                    self._correct(last, value, now)

    def _correct(self, last: _Delivered, value: TopicMessage, now: float) -> None:
        is_logged = comes_by_link(value.headers) and not leaves_out(
            value.headers, value.sender, self._dispatch.realm.own
        )
        is_coming = is_logged and last.stamp and value.sender == last.author
        if hash(value.body) != last.payload_hash and not is_coming:
            message = mqtt_message(value.topic, value.body, value.headers, value.received_at_s)
            self._dispatch.to_sessions(self._dispatch.table.route(message.topic), message, None, now)
