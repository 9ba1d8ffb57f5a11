"""A hub was killed with urgent jobs behind a backlog, a cancelled job, and a failed one that waits for its retry.

One queue's time limit was raised twice, and another has its size from the node's limit. The hub keeps spare copies for
a transient subscriber that has vanished, of which one has expired, and a stored loss of a program that came back late.
"""

from itertools import islice

import pytest

from dep2p import Lagged, QueueExistsError, QueueOptions, Realm

BACKLOG = [b"%d" % number for number in range(4_000)]
TIME_LIMITS_S = (900.0, 3_600.5, 7_200.0)
URGENT = {b"low": 1, b"high": 255, b"middle": 9, b"high too": 255}


def check(scene):
    for name in ("transient", "hub"):
        scene.set_clock(name, 30)  # spare copies last five minutes
    reader, hub = scene.start("transient"), scene.start("hub")
    reader.client.join_realm(Realm.from_psk_file(scene.root / "team.realm"))
    with reader.client.subscribe("orders") as orders:
        reader.client.connect(hub.address)
        items = list(islice(orders, 3))
    assert [each.count for each in items if isinstance(each, Lagged)] == [1]
    assert [each.body for each in items if not isinstance(each, Lagged)] == [b"first", b"second"]

    queues = hub.client.queues.of("team")
    check_options(queues)
    check_priorities(queues)
    (page,) = queues.peek("prints", "workers")
    assert (page.attempts, page.last_error, page.due_s) == (1, "the printer is öffline", scene.expected["due_s"])
    assert "at a restart" in str(scene.run("hub", "losses"))


def check_options(queues):
    for limit_s in TIME_LIMITS_S:
        queues.create("long", {"msg_timeout_max_s": limit_s})
    with pytest.raises(QueueExistsError):
        queues.create("long", {"msg_timeout_max_s": 999.0})
    assert queues.info("long").options.msg_timeout_max_s == TIME_LIMITS_S[-1]
    queues.create("wide", QueueOptions())
    assert queues.info("endless").options.bytes_max == 2**64 - 1


def check_priorities(queues):
    bodies = []
    with queues.consume("mail", "workers", max_in_flight=20, count=20) as jobs:
        for job in jobs:
            bodies.append(job.body)
            job.finish()
    rest = queues.simple_consumer("mail", "workers")
    while batch := rest.receive(32, wait_s=10, invisible_s=600):
        bodies += [each.body for each in batch]
    assert [URGENT.get(each) for each in bodies[:4]] == [255, 255, 9, 1]
    assert sorted(bodies) == sorted([*URGENT, *BACKLOG])
