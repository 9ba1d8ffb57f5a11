"""Finds the calls that a node and a client share."""

import inspect

from dep2p.client import (
    Client,
    ClientBlockList,
    ClientGathering,
    ClientGovernance,
    ClientOpenSession,
    ClientOutbox,
    ClientOutboxRelay,
    ClientProducer,
    ClientPushConsumer,
    ClientPushedMessage,
    ClientQueueHandle,
    ClientQueueMessage,
    ClientQueues,
    ClientReceipt,
    ClientServedSession,
    ClientSessionRequest,
    ClientSessions,
    ClientSimpleConsumer,
    ClientStream,
    ClientSubscription,
    ClientTopic,
    ClientTopicPublish,
    ClientTracer,
)
from dep2p.node.delivery.receipts import Receipt, TopicPublish
from dep2p.node.messaging.message_stream import MessageStream
from dep2p.node.node import Node
from dep2p.node.pubsub.gathers import Gathering
from dep2p.node.pubsub.subscription import Subscription
from dep2p.node.pubsub.topic import Topic
from dep2p.node.queues.consumer import QueueMessage
from dep2p.node.queues.public.outbox import OutboxRelay
from dep2p.node.queues.public.producer import Producer
from dep2p.node.queues.public.push_consumer import PushConsumer, PushedMessage
from dep2p.node.queues.public.queues import QueueHandle
from dep2p.node.queues.public.simple_consumer import SimpleConsumer
from dep2p.node.realm.ledger.governance import Governance
from dep2p.node.realm.rights.block_list import BlockList
from dep2p.node.sessions.client_session import OpenSession
from dep2p.node.sessions.server_session import Session, SessionRequest
from dep2p.node.wiring.outbox import Outbox
from dep2p.node.wiring.queues_api import NodeQueues
from dep2p.node.wiring.sessions import Sessions
from dep2p.node.wiring.tracer import Tracer

PAIRS = (
    (Node, Client),
    (NodeQueues, ClientQueues),
    (QueueHandle, ClientQueueHandle),
    (QueueMessage, ClientQueueMessage),
    (OutboxRelay, ClientOutboxRelay),
    (Producer, ClientProducer),
    (PushConsumer, ClientPushConsumer),
    (PushedMessage, ClientPushedMessage),
    (SimpleConsumer, ClientSimpleConsumer),
    (Sessions, ClientSessions),
    (Session, ClientServedSession),
    (SessionRequest, ClientSessionRequest),
    (OpenSession, ClientOpenSession),
    (MessageStream, ClientStream),
    (Topic, ClientTopic),
    (Subscription, ClientSubscription),
    (BlockList, ClientBlockList),
    (Outbox, ClientOutbox),
    (Receipt, ClientReceipt),
    (TopicPublish, ClientTopicPublish),
    (Tracer, ClientTracer),
    (Governance, ClientGovernance),
    (Gathering, ClientGathering),
)
"""Each class of a node, and the class of a client that stands for it."""
LABELS = {cls.__name__: ours.__name__ for ours, theirs in PAIRS for cls in (ours, theirs)}
LABELS |= {"BlockingClient": "Node", "Queues": "NodeQueues"}
_NOT_CALLS_OF_PROGRAMS = {
    "Node.open",
    "cancel_and_report",
    "seek_and_report",
    "Session.close",
    "working",
    "move_deadline",
    "flow_counts",
    "flow_values",
}


def shared_calls():
    """Return the node's and the client's member for each shared call, by names such as ``Node.request``."""
    found = {}
    for ours, theirs in PAIRS:
        for name in dir(theirs):
            members, label = (getattr(ours, name, None), getattr(theirs, name)), f"{ours.__name__}.{name}"
            is_shared = inspect.isfunction(members[1]) and (
                inspect.isfunction(members[0]) or type(members[0]) is property
            )
            if is_shared and not name.startswith("_") and _NOT_CALLS_OF_PROGRAMS.isdisjoint((name, label)):
                found[label] = members
    return found
