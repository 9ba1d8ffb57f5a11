"""Captures with sealed blocks in each compression, and a tail of commits that the file has not counted yet.

They have last values, a dead letter, and a durable name and a channel that stand within a block. Their author goes on
publishing.
"""

import hashlib

import trio

from dep2p.client import Client
from tests.compatibility.data_directories.sites import BODIES
from tests.compatibility.scenes.scene import DAYS_30, HEADERS

QUEUES = ("sensors", "zipped", "bare")


def digest(messages):
    facts = [
        (
            m.topic,
            m.body,
            m.sender,
            m.seqno,
            m.id,
            sorted(m.headers.items()),
            round(m.received_at_s, 3),
            round(m.published_at_s or 0, 3),
        )
        for m in messages
    ]
    return [len(facts), hashlib.sha256(repr(facts).encode()).hexdigest()]


def collect(scene, open_feed, count=None, *, finishes=False):
    async def from_the_hub():
        found = []
        with trio.move_on_after(120):
            async with Client.open(data_dir=scene.root / "hub") as client, open_feed(client) as feed:
                async for each in feed:
                    found.append(each)
                    if finishes:
                        await each.finish_buffered()
                    if len(found) == count:
                        break
        return found

    return trio.run(from_the_hub)


def read(scene, topic, count, **start):
    """A gap among these has no body, and so fails the check."""
    return collect(scene, lambda client: client.subscribe(topic, **start), count)


def offsets(scene, name):
    return [each.id for each in collect(scene, lambda client: client.queues.of("fleet").browse(name))]


def check(scene):
    scene.run("hub", "verify")
    hub = scene.start("hub")
    queues, count = hub.client.queues.of("fleet"), scene.expected["sensors"][0]
    history = {name: read(scene, f"{name}.>", scene.expected[name][0], since_s=DAYS_30) for name in QUEUES}
    for name in QUEUES:
        assert digest(history[name]) == scene.expected[name], f"the history of {name}"
    bodies = [each.body for each in history["sensors"]]
    assert offsets(scene, "sensors")[::1_000] == scene.expected["offsets"], "offsets"
    assert [(each.body, dict(each.headers)) for each in read(scene, "sensors.rare", 5, since_s=DAYS_30)] == [
        (body, HEADERS) for body in BODIES
    ], "one topic"
    assert {each.topic: each.body for each in read(scene, "sensors.>", 9, last=True)} == {
        each.topic: each.body for each in history["sensors"]
    }, "last values"
    assert [each.body for each in queues.dead_letters("sensors", "work")] == [BODIES[2]], "the dead letter"
    site = scene.start("site")
    site.client.connect(hub.address)
    site.client.publish_reliably("sensors.tail", b"new").wait()
    scene.device(site).publish("sensors/d0", [b"newer"]).close()
    bodies += [b"new", b"newer"]
    assert [each.body for each in read(scene, "sensors.>", count + 2 - 5_000, durable="archive")] == bodies[5_000:], (
        "the durable name, without a gap"
    )
    taken = collect(
        scene,
        lambda client: client.queues.of("fleet").consume("sensors", "work", max_in_flight=500),
        count + 2 - 300,
        finishes=True,
    )
    assert [each.body for each in sorted(taken, key=lambda each: each.id)] == bodies[300:], "the channel"
    assert len(offsets(scene, "sensors")) == count + 2, "nothing is stored twice"
