"""Starts two daemons from the data directories of a release, and takes every message out of every channel."""

import json
from concurrent.futures import ThreadPoolExecutor

import trio

from dep2p.client import Client
from tests.compatibility.data_directories.daemons import STRANGER, b64, facts, meet, unpack, until


async def relay_app_outbox(root):
    with trio.fail_after(90):
        async with Client.open(data_dir=root / "ann") as client, client.queues.relay(str(root / "app.db")) as relay:
            await relay.flush()


def check(archive, root, ann, bob):  # noqa: C901 - one inner function for each kind of data
    """Start both daemons from an archive; return the faults, and the number of checks that hold."""
    unpack(archive, root)
    expected = json.loads((root / "expected.json").read_text())
    faults, passed = [], []

    def same(what, seen, wanted):
        (passed if seen == wanted else faults).append(f"{what}: {str(seen)[:300]} instead of {str(wanted)[:300]}")

    def part(what, function, *arguments):
        try:
            function(*arguments)
        except Exception as error:
            faults.append(f"{what}: {type(error).__name__}: {error}")

    def identity():
        same("peer ids", (ann.peer, bob.peer), (expected["ann"], expected["bob"]))
        same("realms", {r["name"]: r["realm_id"] for r in ann.call("GET", "/v1/realms")["realms"]}, expected["realms"])
        same("problems", ann.status["problems"], [])
        same(
            "outbox",
            [m["id"] for m in ann.call("GET", "/v1/outbox")["items"] if not m["topic"]],
            [m["id"] for m in expected["outbox"]],
        )
        same("files put aside", [p.name for p in root.rglob("*") if ".corrupt" in p.name or ".damaged" in p.name], [])

    def outbox():
        with (
            bob.feed("GET", "/v1/notifies?name=orders&realm=team") as orders,
            bob.feed("GET", "/v1/topics/stock/messages?realm=team") as stock,
        ):
            meet(ann, bob)
            for message in expected["outbox"]:
                line = json.loads(orders.readline())
                same(
                    "reliable message", (line["data"], line.get("headers") or {}), (message["data"], message["headers"])
                )
            same("reliable publish", json.loads(stock.readline())["data"], b64(b"sold out"))
            same("left in the outbox", ann.call("POST", "/v1/outbox/flush", {"wait_s": 10.0})["left"], 0)

    def queue(wanted):
        seen = ann.call("GET", f"/v1/queues/{wanted['name']}?{wanted['place']}")
        same(f"options of {wanted['name']}", {k: seen["options"].get(k) for k in wanted["options"]}, wanted["options"])
        same(f"access of {wanted['name']}", seen.get("access"), wanted["access"])

    def channel(wanted):
        name, place, label = wanted["queue"], wanted["place"], f"{wanted['queue']}/{wanted['name']}"

        def state():
            return next(
                c for c in ann.call("GET", f"/v1/queues/{name}?{place}")["channels"] if c["name"] == wanted["name"]
            )

        if not wanted.get("is_new"):
            same(f"{label} paused", state()["is_paused"], wanted.get("is_paused", False))
            path = f"/v1/queues/{name}/channels/{wanted['name']}/dead-letters?{place}"
            letters = next(v for v in ann.call("GET", path).values() if isinstance(v, list))
            reasons = [
                [r for r in (w["reason"] for w in wanted.get("dead", [])) if r in json.dumps(m["reasons"])]
                for m in letters
            ]
            same(
                f"{label} dead letters",
                [facts(m) | {"reason": "".join(r)} for m, r in zip(letters, reasons, strict=True)],
                wanted.get("dead", []),
            )
        if wanted.get("is_paused"):
            ann.call("POST", f"/v1/queues/{name}/resume?{place}", {"channel": wanted["name"]})
        messages = []
        with ann.consume(name, place, wanted["name"], "&".join(filter(None, ("max_in_flight=8", wanted["query"])))) as (
            consumer,
            take,
        ):
            for _ in wanted["messages"]:
                messages.append(take())
                ann.settle(consumer, messages[-1], "finish")
            same(
                f"{label} afterwards",
                [state()[k] for k in ("ready", "in_flight", "deferred")],
                [0, 0, wanted.get("deferred", 0)],
            )
        by_id = {m["id"]: facts(m) for m in messages}
        for message in wanted["messages"]:
            same(f"{label} {message['id']}", by_id.get(message["id"]), message)
        if "tried" in wanted:
            same(f"{label} tried before", sorted(m["id"] for m in messages if m["attempts"] > 1), wanted["tried"])
        if wanted.get("ordered"):

            def lines(some):
                return [m["id"] for m in sorted(some, key=lambda m: m["key"])]

            same(f"{label} order of keys", lines(messages), lines(wanted["messages"]))
        if name != "mail":  # whose other channels are still to be read
            same(f"{label} repeats an id", ann.put(name, place, b"new") in by_id, False)

    def invite():
        same(
            "realm of the invite",
            bob.call("POST", "/v1/realms", {"invite": expected["invite"]})["realm_id"],
            expected["realms"]["lab"],
        )
        until(lambda: bob.peer in ann.members_up("lab"), "bob is in the lab by the old invite")

    def app_outbox():
        trio.run(relay_app_outbox, root)
        rows = [facts(m) for m in ann.call("GET", "/v1/queues/relayed/messages")["messages"]]
        same(
            "rows of the app's outbox",
            [(m["body"], m["tags"], m["headers"]) for m in rows],
            [(b64(b"row %d" % n), ["row"], {"n": n}) for n in range(3)],
        )

    def trace():
        ann.command("trace", "salvage", "ann/trace")
        kinds = [
            json.loads(line).get("kind") for line in ann.command("trace", "cat", "ann/trace", "--json").splitlines()
        ]
        same("the trace has its events", len(kinds) > 100, True)

    def newer(wanted):
        ledger = ann.call("GET", "/v1/realms/company/ledger")
        same(
            "ledger",
            (ledger["epoch"], sorted(m["peer"] for m in ledger["members"])),
            (wanted["epoch"], wanted["members"]),
        )
        until(lambda: bob.peer in ann.members_up("company"), "bob is in the company")
        same("blocked", STRANGER in json.dumps(ann.call("GET", "/v1/blocks")), True)
        same(
            "token",
            [ann.status_of(p, wanted["token"]) for p in ("/metrics", "/v1/peers")],
            [200, 403],
        )
        same("lost messages", [m["id"] for m in ann.call("GET", "/v1/outbox?failed=1")["items"]], [wanted["lost"]])
        same("retained", [m["id"] for m in ann.call("POST", "/v1/queues/kept/browse", {})["messages"]], wanted["kept"])
        same("schedule", "30 6 29 2 *" in json.dumps(ann.call("GET", "/v1/queues/kept/schedules")), True)
        seen = ann.call("GET", "/v1/queues/kept")["limits"]
        same("limits", {k: seen.get(k) for k in wanted["limits"]}, wanted["limits"])
        same("context", "127.0.0.1:4781" in ann.command("context", "ls", "--json"), True)

    def history(wanted):
        for name, bodies in (("archive", wanted["archive"]), ("new", wanted["all"])):
            same(f"durable name {name}", ann.subscribe(len(bodies), "sensors.>", "--durable", name), bodies)
        same("last values", sorted(ann.subscribe(len(wanted["last"]), "state.>", "--last")), wanted["last"])

    ann.start_soon_after(archive), bob.start_soon_after(archive)
    ann.ready(), bob.ready()
    with ThreadPoolExecutor(2) as beside:
        part("identity", identity)
        beside.submit(part, "trace", trace)
        beside.submit(part, "app outbox", app_outbox)
        if "history" in expected:
            beside.submit(part, "history", history, expected["history"])
        part("outbox", outbox)
        part("invite", invite)
        if "newer" in expected:
            part("newer", newer, expected["newer"])
        for each in expected["queues"]:
            part(f"queue {each['name']}", queue, each)
        for each in expected["channels"]:
            part(f"channel {each['queue']}/{each['name']}", channel, each)
    return faults, len(passed)
