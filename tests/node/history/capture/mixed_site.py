"""Signed messages of a site with programs and MQTT clients, which a test stores in any order."""

from types import SimpleNamespace

from dep2p.gossipsub.headers import NO_HEADERS, OwnHeader, message_headers
from dep2p.node.history.capture.chain import Chain

PATTERN = "sensors.>"
OF_CLIENT = message_headers(None, {OwnHeader.MQTT_QOS: 1})


def signed_by(node, publishes, copy=None):
    """``publishes``: the topic of each message, and whether it is from a client. The bodies count from 0.
    ``copy`` is the capturing node, if that is not the author."""
    notes, pubsub = {}, node.services().captures._pubsub
    chain, messages = (
        Chain(lambda: 2**50, SimpleNamespace(notes=notes, note=notes.__setitem__, note_all=notes.update)),
        [],
    )
    for number, (topic, is_from_client) in enumerate(publishes):
        headers = chain.headers(OF_CLIENT if is_from_client else NO_HEADERS, topic, [PATTERN], [(copy or node).peer_id])
        message, *_ = pubsub.logged._publishing.compose(topic, b"%d" % number, headers, False)
        chain.published(message, [PATTERN])
        messages.append(message)
    for message in messages:
        pubsub.complete(message)
    return messages


def is_from_client(message):
    return OwnHeader.MQTT_QOS in message.headers.own
