"""What members keep for declared readers.

That is: the readers' tables, messages for a node's own program, parcels that one full member holds for another, jobs
of a group and of a site, and what a member accepted before it had met any other. The author is away while its parcels
arrive, so only the holder can bring them.
"""

import collections

from tests.compatibility.data_directories.sites import BODIES
from tests.compatibility.scenes.scene import DAYS_30, MANY, filled

OFFLINE = "--set=node.invite_file=invite"


def check(scene):
    got, senders = collections.defaultdict(list), collections.defaultdict(set)

    def note(message):
        senders[message.topic].add(message.sender)
        got[message.topic].append(message.body)

    author = scene.start("author")  # alone, so only its store knows the reader
    receipts = author.client.publish_reliably("known.a", b"new", ttl_s=DAYS_30).receipts
    addressed = [each.peer for each in receipts]
    author.kill()
    reader = scene.start("reader")
    assert reader.peer in addressed, "the stored table of readers"
    for topic, group in (("own.>", None), ("held.>", None), ("known.>", None), ("fresh.>", None), ("jobs", "workers")):
        reader.client.on_message(topic, group=group)(note)
    reader.client.handlers_ready()
    wanted = {}

    def arrives(what, topic, bodies):
        wanted[topic] = len(bodies)
        assert filled(got[topic], len(bodies)) == bodies, what

    arrives("for its own program, from another site", "own.far", [*BODIES, *MANY])
    arrives("for its own program, from its own client", "own.near", BODIES)
    arrives("for its own program, from its own program", "own.program", BODIES)
    hub = scene.start("hub")
    reader.client.connect(hub.address)
    arrives("held parcels of a program", "held.program", BODIES)
    arrives("held parcels of a client", "held.client", BODIES)
    assert senders["held.program"] | senders["held.client"] == {scene.expected["author"]}, "their author"
    author, fresh = scene.start("author"), scene.start("fresh", OFFLINE)
    author.client.connect(hub.address), fresh.client.connect(hub.address)
    worker = scene.device(reader, "worker")
    arrives("for the stored reader", "known.a", [b"new"])
    arrives("accepted before the first contact", "fresh.a", BODIES)
    assert sorted(filled(got["jobs"], 5)) == sorted(BODIES), "a group's jobs"
    for name in ("author", "fresh"):
        scene.run(name, "outbox", "flush", "--timeout", "60")  # fails unless every receipt comes
    assert sorted(worker.take(20), key=int) == MANY[:20], "a site's jobs"
    assert {topic: len(each) for topic, each in got.items()} == wanted | {"jobs": 5}, "nothing comes twice"
