"""Makes the data directories of a release, as a `kill -9` leaves them.

All keys and secrets in an archive are made for it and guard nothing. Its times to live are nine years.
"""

import json
import subprocess
import sys
import time

from tests.compatibility.data_directories.daemons import STRANGER, b64, facts, meet, pack, until

YEARS_9 = 9 * 365 * 86_400.0
REQUEUE_S = 40 * 86_400.0  # a requeue cannot wait longer than 2**32 ms
HEADERS = {
    "text": "grüße",
    "number": -(2**40),
    "flag": True,
    "raw": {"data": "AP8=", "encoding": "base64"},
    "list": [1, "a"],
}
APP = """
import sqlite3
from dep2p import create_outbox, publish_in
db = sqlite3.connect("app.db")
create_outbox(db)
for n in range(3):
    publish_in(db, "relayed", b"row %d" % n, tags=["row"], headers={"n": n})
db.commit()
"""


def fill_queues(ann, bob, expected):
    def create(queue, place, channels, **fields):
        made = ann.call("POST", f"/v1/queues?{place}", {"name": queue, **fields})
        for channel, query in channels.items():
            with ann.consume(queue, place, channel, query):
                pass
        until(lambda: not ann.call("GET", f"/v1/queues/{queue}?{place}")["consumers"], "the consumers are gone")
        expected["queues"].append(
            {"name": queue, "place": place, "options": made["options"], "access": made.get("access")}
        )

    def put(queue, place, body, delay_s=0.0, **more):
        return facts({"id": ann.put(queue, place, body, delay_s, **more), "body": b64(body), **more})

    def channel(queue, place, name, query, messages, **more):
        expected["channels"].append(
            {"queue": queue, "place": place, "name": name, "query": query, "messages": messages, **more}
        )

    reds = "filter=tag%20in%20(red)"
    options = {
        "max_attempts": 9,
        "msg_timeout_s": 20.0,
        "defer_max_s": YEARS_9,
        "delay_max_s": YEARS_9,
        "dead_items_max": 77,
    }
    create("mail", "", {"workers": "", "audit": "", "reds": reds}, options=options)
    bodies = [b"plain", bytes(range(256)), "schön 日本".encode(), b"long " * 30_000, b"\n", b"\x00"]
    mail = [
        put(
            "mail",
            "",
            bodies[n] if n < len(bodies) else b"mail %d" % n,
            key=f"k{n % 3}",
            tags=["red", "big"][: n % 3],
            headers=HEADERS if n % 2 else {},
        )
        for n in range(24)
    ]
    with ann.consume("mail", "", "workers", "max_in_flight=8&count=8") as (consumer, take):
        taken = [take() for _ in range(8)]
        assert [facts(m) for m in taken] == mail[:8]
        for n in (0, 2, 6):
            ann.settle(consumer, taken[n], "finish")
        for n in (1, 3):
            ann.settle(consumer, taken[n], "reject", reason=f"no such user {n}")
        ann.settle(consumer, taken[4], "requeue", delay_s=REQUEUE_S, reason="later")
        for n in (5, 7):
            ann.settle(consumer, taken[n], "requeue", delay_s=0.0, reason="again")
    mail.append(put("mail", "", b"urgent", priority=200))
    put("mail", "", b"in nine years", YEARS_9, headers=HEADERS)
    ann.call("POST", "/v1/queues/mail/pause", {"channel": "audit"})
    dead = [mail[n] | {"reason": f"no such user {n}"} for n in (1, 3)]
    channel(
        "mail",
        "",
        "workers",
        "",
        [mail[5], *mail[7:]],
        deferred=2,
        dead=dead,
        tried=[mail[5]["id"], mail[7]["id"]],
    )
    channel("mail", "", "audit", "", mail, deferred=1, is_paused=True)
    channel("mail", "", "reds", reds, [m for m in mail if "red" in m["tags"]])

    access = {"publish": "members", "consume": [bob.peer], "administer": "owner"}
    create(
        "orders", "realm=team", {"billing": "exclusive=1"}, options={"partitions": 3, "order": "strict"}, access=access
    )
    orders = [put("orders", "realm=team", b"order %d" % n, key=f"customer {n % 7}") for n in range(21)]
    ann.call("POST", "/v1/queues/orders/expand?realm=team", {"partitions": 5})
    orders += [put("orders", "realm=team", b"order %d" % n, key=f"customer {n % 7}") for n in range(21, 42)]
    expected["queues"][-1]["options"] = ann.call("GET", "/v1/queues/orders?realm=team")["options"]
    channel("orders", "realm=team", "billing", "exclusive=1", orders, ordered=True)

    create("mail", "realm=lab", {})
    channel("mail", "realm=lab", "first", "", [put("mail", "realm=lab", b"lab %d" % n) for n in range(3)], is_new=True)

    options = {"partitions": 4, "order": "strict"}
    create("spread", "realm=team", {"billing": "exclusive=1"}, options=options, nodes=[ann.peer, bob.peer])
    spread = [put("spread", "realm=team", b"spread %d" % n, key=f"customer {n % 8}") for n in range(24)]
    channel("spread", "realm=team", "billing", "exclusive=1", spread, ordered=True, is_distributed=True)

    create("held", "", {"workers": ""}, options={"msg_timeout_s": 30.0})
    channel("held", "", "workers", "", [put("held", "", b"held %d" % n) for n in range(5)])
    create("relayed", "", {"workers": ""})


def fill_newer(ann, bob, expected):
    """What releases store since 0.2.0."""
    ann.command("realm", "new", "company", "--governed", "--authority-key", "authority.key")
    bob.call("POST", "/v1/realms", {"invite": ann.command("realm", "invite", "company", "--name", "laptop")})
    until(lambda: bob.peer in ann.members_up("company"), "bob is in the company")
    ann.call("POST", "/v1/realms/company/epochs", {})

    def ledger(node):
        return node.call("GET", "/v1/realms/company/ledger")

    until(lambda: ledger(bob)["epoch"] == ledger(ann)["epoch"], "bob has the new key")
    ann.call("POST", "/v1/blocks", {"peer": STRANGER, "reason": "floods"})
    token = ann.call("POST", "/v1/tokens", {"name": "scraper", "rights": ["metrics"]})
    ann.call("POST", "/v1/queues", {"name": "kept", "options": {"retention_items": 100}})
    ann.command("queue", "schedule", "set", "kept", "leap", "go", "--cron", "30 6 29 2 *", "--missed", "skip")
    ann.command("queue", "limit", "kept", "--rate", "1000")
    ann.command(
        "context",
        "add",
        "other",
        "--addr",
        "127.0.0.1:4781",
        "--fingerprint",
        "ab" * 32,
        "--token",
        "not-a-real-token-" * 3,
    )
    kept = [ann.put("kept", "", b"kept %d" % n) for n in range(3)]
    with ann.consume("kept", "", "workers", "max_in_flight=3&count=3") as (consumer, take):
        for _ in kept:
            ann.settle(consumer, take(), "finish")
    ann.call("POST", "/v1/queues?realm=company", {"name": "payroll"})
    sealed = facts({"id": ann.put("payroll", "realm=company", b"sealed payslip"), "body": b64(b"sealed payslip")})
    expected["channels"].append(
        {
            "queue": "payroll",
            "place": "realm=company",
            "name": "clerks",
            "query": "",
            "messages": [sealed],
            "is_new": True,
        }
    )
    expected["newer"] = {
        "epoch": ledger(ann)["epoch"],
        "members": sorted(m["peer"] for m in ledger(ann)["members"]),
        "token": next(v for v in token.values() if isinstance(v, str) and len(v) > 30),
        "kept": kept,
        "limits": ann.call("GET", "/v1/queues/kept")["limits"],
    }


def fill_history(ann, expected):
    """What releases store since 0.3.0: captured topics, last values and a durable position."""
    ann.command("queue", "create", "readings", "--realm", "team", "--capture", "sensors.>", "--retain", "3000d")
    ann.command("queue", "create", "states", "--realm", "team", "--capture", "state.>", "--last-only")
    for n in range(10):
        for topic, body in ((f"sensors.d{n % 3}.temp", b"r%d" % n), (f"state.d{n % 3}", b"s%d" % n)):
            fields = {"data": b64(body), "realm": "team", "reliable": True, "wait_s": 20.0}
            ann.call("POST", f"/v1/topics/{topic}/messages", fields)
    readings = [f"r{n}" for n in range(10)]
    assert ann.subscribe(4, "sensors.>", "--durable", "archive") == readings[:4]
    expected["history"] = {"all": readings, "archive": readings[4:], "last": ["s7", "s8", "s9"]}


def make(archive, root, ann, bob):
    """Fill both daemons, kill them, and pack their directories with `expected.json`."""
    for node in (ann, bob):
        (root / node.name).mkdir(mode=0o700)
        settings = f'[limits]\ndelivery_age_max_s = {YEARS_9}\n[sealed]\nqueues = ["payroll"]\n'
        (root / node.name / "config.toml").write_text(settings)
    traced = ("--set", "trace.enabled=true", "--set", "trace.snapshot_s=0")
    ann.start(*traced), bob.start()
    ann.ready(), bob.ready()
    for realm in ("team", "lab"):
        ann.command("realm", "new", realm, "--shared-secret")
    bob.call("POST", "/v1/realms", {"invite": ann.call("POST", "/v1/realms/team/invite?shared_secret=1", {})["invite"]})
    meet(ann, bob)
    for node in (ann, bob):  # a stop in good order writes the peer store and the member records
        node.process.terminate()
        node.process.wait()
    ann.start(*traced), bob.start()
    meet(ann.ready(), bob.ready())
    expected = {"ann": ann.peer, "bob": bob.peer, "queues": [], "channels": []}
    expected["invite"] = ann.call("POST", "/v1/realms/lab/invite?shared_secret=1", {})["invite"]
    fill_queues(ann, bob, expected)
    fill_newer(ann, bob, expected)
    fill_history(ann, expected)
    expected["realms"] = {r["name"]: r["realm_id"] for r in ann.call("GET", "/v1/realms")["realms"]}
    subprocess.run([sys.executable, "-c", APP], cwd=root, check=True)

    def send(body, **more):
        return ann.call(
            "POST", "/v1/deliveries", {"peer": bob.peer, "name": "orders", "realm": "team", "data": b64(body), **more}
        )

    with bob.feed("GET", "/v1/notifies?name=orders&realm=team"):
        assert send(b"handled before the kill", wait_s=20.0)["state"] == "acknowledged"
    bob.kill()
    pending = [(b"pending %d" % n * (1, 1, 1, 2000, 1)[n], HEADERS if n == 4 else {}) for n in range(5)]
    expected["outbox"] = [
        {"id": send(body, headers=headers)["id"], "data": b64(body), "headers": headers} for body, headers in pending
    ]
    reliable = {
        "data": b64(b"sold out"),
        "realm": "team",
        "reliable": True,
        "critical_peers": [bob.peer],
        "wait_s": 0.0,
    }
    ann.call("POST", "/v1/topics/stock/messages", reliable)
    expected["newer"]["lost"] = send(b"too late", ttl_s=0.2)["id"]
    until(lambda: ann.call("GET", "/v1/outbox?failed=1")["items"], "the message has expired")
    with ann.consume("held", "", "workers", "max_in_flight=2") as (consumer, take):
        take(), ann.settle(consumer, take(), "touch")
        time.sleep(2)  # the trace, too, is written with a delay
        ann.kill()
    (root / "expected.json").write_text(json.dumps(expected, indent=1))
    pack(root, archive)
