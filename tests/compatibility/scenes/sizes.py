"""A hub was killed, and so was a member that had subscribed.

One queue of the hub was widened twice, and another has an option from the defaults of an embedded node. A transient
member had subscribed too, and a transient sender had ended. The archive lacks the hub's caches of members, so only its
notes on readers tell the two subscribers apart.
"""

import pytest

from dep2p import MessageTooLargeError, QueueExistsError
from tests.compatibility.scenes.scene import filled

MIB = 1 << 20
SIZES, SCAN = (MIB // 2, 2 * MIB, 3 * MIB), bytes(range(256)) * 10_240
RAISED_LIMIT = f"--set=limits.message_bytes_max={4 * MIB}"


def check(scene):
    hub = scene.start("hub", RAISED_LIMIT)
    check_queues(hub.client.queues.of("team"))

    receipt = hub.client.publish_reliably("orders", b"new")
    assert {*receipt.acknowledged_by, *receipt.missing} == {scene.expected["reader"]}
    reader, orders = scene.start("reader", RAISED_LIMIT), []
    reader.client.on_message("orders")(lambda order: orders.append(order.body))
    reader.client.handlers_ready()
    reader.client.connect(hub.address)
    assert filled(orders, 2) == [b"waiting", b"new"]


def check_queues(queues):
    queues.create("scans")
    for size in SIZES:
        queues.create("scans", {"message_bytes_max": size})
    with pytest.raises(QueueExistsError):
        queues.create("scans", {"message_bytes_max": 999})
    queues.publish("scans", bytes(SIZES[-1]))
    with pytest.raises(MessageTooLargeError):
        queues.publish("scans", bytes(SIZES[-1] + 1))

    queues.create("jobs")
    queues.create("jobs", {"dedup_window_s": 600.0})
    for queue, body in {"scans": SCAN, "jobs": b"job"}.items():
        with queues.consume(queue, "workers", count=1) as messages:
            assert [each.body == body for each in messages] == [True]
