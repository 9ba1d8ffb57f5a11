"""Fields that a later release has stored in a queue's definition survive a change by this release."""

import cbor2

from dep2p.protocols.queues.options import QueueOptions
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.protocols.wire.cbor import encode_canonical


def test_unknown_fields_of_a_queue_its_options_and_its_channels_are_written_back():
    first = QueueRegistry()
    later = cbor2.loads(first.definitions_of(first.create("", "a", QueueOptions()))["queue//a"])
    later["mirror"] = {"of": "elsewhere"}
    later["options"]["colour"] = "red"
    later["channels"] = {"readers": [7, "", False, False, "priority"]}
    second = QueueRegistry()
    second.restore({"queue//a": encode_canonical(later), "queue//b": encode_canonical(later | {"partitions": [2]})})
    for partition, name in enumerate("ab", 1):
        queue = second.find("", name)
        queue.is_paused = True
        written = cbor2.loads(second.definitions_of(queue)[f"queue//{name}"])
        assert written == later | {"paused": True, "partitions": [partition]}
