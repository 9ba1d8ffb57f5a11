"""What a reliable message from a lane means to a broker. lane_reader.py defines the terms."""

from contextlib import suppress

from dep2p.base.system.clocks import boot_s
from dep2p.base.topic_patterns import matches
from dep2p.daemon.mqtt.headers import mqtt_message
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.history.retained.site_tags import is_in_update, is_not_logged_for
from dep2p.protocols.mqtt.broker import MqttBroker
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.reasons import MqttError
from dep2p.protocols.mqtt.routing import TopicRoute
from dep2p.protocols.mqtt.topics import parse_filter
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.types import PeerId


def for_sessions(arrival: Arrival, now: float) -> MqttMessage:
    """Return a message as MQTT's sessions get it."""
    native = arrival.message
    message = mqtt_message(native.topic, arrival.payload or b"", native.headers, now - arrival.age_s)
    message.is_sealed = is_sealed(native.data)
    if arrival.late_at_s is not None:
        message.expires_at_s = now + arrival.late_at_s - boot_s()
    return message


def comes_otherwise(arrival: Arrival, own: PeerId) -> bool:
    """Whether the sessions get a message by another way than its lane."""
    headers, author = arrival.message.headers, arrival.author
    return arrival.is_from_client and (
        author == own  # from the client itself
        or is_in_update(headers, own)  # on the direct link from its site
        or is_not_logged_for(headers, author, own)  # from this site's copy of the retained values
    )


def is_open_to_shares(arrival: Arrival) -> bool:
    """Whether a program has published a message, and has left it to each site to choose its shared subscribers."""
    return not arrival.is_from_client and arrival.groups.is_open


def give_to_workers(broker: MqttBroker, arrival: Arrival, route: TopicRoute, message: MqttMessage, now: float) -> None:
    """Give an open message to each shared subscription for which its id selects this site."""
    native, election = arrival.message, broker.federation.election
    origin, is_late = (arrival.author, native.seqno), arrival.age_s > 0
    election.to_own_groups(route, message, native.id, now, is_late=is_late, gets_it=arrival.may_reach, origin=origin)


def keep_for_workers(broker: MqttBroker, arrival: Arrival, shares: list[str], now: float) -> None:
    """Keep a message for those of ``shares`` that match it, since another reader may confirm it before they return."""
    native, message = arrival.message, for_sessions(arrival, now)
    with suppress(MqttError):
        if broker.dispatch.table.route(message.topic).is_local:
            return
        election, origin = broker.federation.election, (arrival.author, native.seqno)
        for share in shares:
            if any(matches(name, native.topic) for name in parse_filter(share).names):
                election.keep_for_workers(share, message, native.id, now, arrival.may_reach, origin)
