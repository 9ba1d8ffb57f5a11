"""What 0.15.0 first stored: messages of 30 days, messages that are set aside, chosen options, and a restored node.

- hub, a founder that was killed, and its absent laptop. The hub has messages for the laptop, messages that a durable
  name has set aside, a position that is saved as a difference, and a capture whose retention nobody has set.
- works, with chosen and default options, dead letters in the reserve, an inbox with a yielded file, and an export.
- site, which was restored over itself and has met no member; its original, an older snapshot, and two backups.
- fresh, whose realm awaits its founder.
- first and second, a failover group with the dump of its PostgreSQL, and the node of a shard.
"""

import base64
import contextlib
import json
import lzma
import os

import psycopg
import pytest

from bench.harness import servers
from tests.compatibility.data_directories.daemons import Refused, b64, meet, until

DAY_S, DEAD, SITE_ADDRESS = 86_400, 100_003, "/ip4/127.0.0.1/tcp/24872"
NEWS, COMMANDS, UNREAD, JOBS = (
    [b"%s %d" % (name, number) for number in range(3)] for name in (b"news", b"command", b"unread", b"job")
)
ORDERS = [b'{"n": 0}', b"no JSON", b'{"n": 2}', b'{"n": 3}', b'{"n": 4}']
UNFINISHED_FILES = {"yielded.txt": b"begun", "grüße.txt": b"third", "empty.bin": b""}


def check(scene):
    check_hub(scene)
    check_works(scene)
    check_site(scene)
    check_group(scene)


def read(lines, count=None):
    """Return so many bodies of a feed, or those before it has caught up."""
    bodies = []
    while len(bodies) != count and "caught_up" not in (line := json.loads(lines.readline())):
        if "data" in line:
            bodies.append(base64.b64decode(line["data"]))
    return bodies


def history(site, realm, pattern, query):
    with site.feed("GET", f"/v1/topics/{pattern}.%3E/messages?realm={realm}&caught_up=1&{query}") as lines:
        return read(lines)


def roles(site):
    return {each["peer"]: each["role"] for each in site.call("GET", "/v1/realms/team/ledger")["members"]}


def check_hub(scene):
    for name in ("hub", "laptop"):
        scene.set_clock(name, 10 * DAY_S)
    hub, laptop = scene.start("hub"), scene.start("laptop")
    with (
        laptop.feed("GET", "/v1/topics/news/messages?realm=team&keep_seat=1") as news,
        laptop.feed("GET", "/v1/notifies?name=commands&realm=team") as commands,
    ):
        meet(hub, laptop)
        assert (read(commands, 3), read(news, 3)) == (COMMANDS, NEWS)
    assert roles(hub) == {hub.peer: "admin", laptop.peer: "member"}
    until(lambda: ORDERS[0] not in history(hub, "team", "shop", "since_ms=999999999999"), "retention removes orders")
    assert [each.excerpt.encode() for each in hub.client.queues.of("team").set_aside("events", "books")] == ORDERS[1:3]
    laptop.client.publish_reliably("shop.placed", ORDERS[4], realm="team").wait()
    with hub.feed("GET", "/v1/topics/shop.%3E/messages?realm=team&durable=books&confirm=0") as lines:
        assert read(lines, 3) == [*ORDERS[1:3], ORDERS[4]]
    assert history(hub, "fleet", "sensors", "durable=database&confirm=0") == UNREAD, "a position that is a difference"
    hub.kill()
    laptop.kill()


def bodies(site, queue):
    return [base64.b64decode(each["body"]) for each in site.call("GET", f"/v1/queues/{queue}/messages")["messages"]]


def check_works(scene):
    store = scene.root / "works/queues.sqlite"
    store.write_bytes(lzma.decompress(store.with_suffix(".xz").read_bytes()))
    for name, mtime_ns in scene.expected["mtimes_ns"].items():  # an archive rounds them
        os.utime(scene.root / "inbox" / name, ns=(mtime_ns, mtime_ns))
    works = scene.start("works")
    chosen = [works.call("GET", f"/v1/queues/{name}").get("chosen", []) for name in ("chosen", "lenient")]
    assert chosen == [["max_attempts"], []]

    works.put("flood", "", b"one more")
    with works.consume("flood", "", "workers", "count=1") as (consumer, take):
        works.settle(consumer, take(), "reject")
    assert works.call("GET", "/v1/queues/flood")["channels"][0]["dead"] == DEAD + 1
    dead_letters = works.call("GET", "/v1/queues/flood/channels/workers/dead-letters")["dead_letters"]
    assert dead_letters[0]["body"] == b64(b"oldest")

    for name, options, wanted in (
        ("copy", (), JOBS),
        ("whole", ("--finished",), [b"finished", b"dead", *JOBS]),
        ("revived", ("--dead-letters", "workers"), [b"dead"]),
    ):
        works.call("POST", "/v1/queues", {"name": name})
        works.command("queue", "import", name, "orders.ndjson", *options)
        assert bodies(works, name) == wanted
    schedules = json.dumps(works.call("GET", "/v1/queues/copy/schedules"))
    assert all(each in schedules for each in ("leap", "30 6 29 2 *", "Europe/Berlin"))

    with works.client.receive_files(scene.root / "inbox", realm="plant") as files:
        got = [next(files).path for _ in UNFINISHED_FILES]
    assert {each.name: each.read_bytes() for each in got} == UNFINISHED_FILES
    works.kill()


def check_site(scene):
    def working_tokens(name):
        site = scene.start(name)
        found = [each for each, token in scene.expected["tokens"].items() if site.status_of("/metrics", token) == 200]
        site.process.terminate()
        site.process.wait()
        return found

    original = scene.start("original", "--listen", SITE_ADDRESS)
    with pytest.raises(Refused, match="D3010"):
        scene.start("site")
    original.kill()
    fresh = scene.start("fresh")
    assert roles(fresh) == {fresh.peer: "admin"}
    fresh.kill()
    for name, backup, wanted in (
        ("site", "early.tar", ["kept"]),
        ("site", "late.tar", ["kept", "later"]),
        ("snapshot", "late.tar", ["kept", "later"]),
    ):
        scene.run(name, "restore", backup, "--yes")
        assert working_tokens(name) == wanted


def check_group(scene):
    """The shard obeys the group's second node, which returns alone after two days."""
    server = servers.postgres()
    scene.callback(server.remove)
    server.start()
    with psycopg.connect(server.url, autocommit=True) as database:
        database.execute((scene.root / "group.sql").read_text())
        database.execute("update dep2p.nodes set seen_at = now() - interval '2 days'")
    shard = scene.start("shard")
    owner = scene.start("second", "--set", f"queues.store={server.url}", "--set", "queues.standby=true")
    meet(owner, shard)

    def ids():
        with contextlib.suppress(Refused):
            return sorted(each["id"] for each in owner.call("GET", "/v1/queues/spread/messages?realm=team")["messages"])

    until(ids, "the owner reaches its shards")
    assert ids() == sorted(scene.expected["spread"])
    owner.command("queue", "retain", "spread", "--realm", "team", "--time", "1d")  # only a controller may do that
