"""A program written against the documented API of release 0.2.0. It must run, unchanged, on every later release.

Each part in SHARED runs twice: on two nodes in memory (trio), and through two clients of real daemons (asyncio).
The others use what only a node, a client, the control API or the commands have. Do not adapt it to a release.
An argument names the `dep2p` command of another release, whose daemons the clients then use.
"""

import asyncio
import base64
import http.client
import json
import logging
import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import warnings
from inspect import isawaitable
from pathlib import Path

import anyio
import trio

import dep2p
import dep2p.client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("DEP2P_", "XDG_"))}
RESULTS = {}


async def now(value):
    """What a node knows at once, a client has to ask for."""
    return await value if isawaitable(value) else value


async def until(test):
    while not await now(test()):
        await anyio.sleep(0.05)


async def raises(kind, call):
    try:
        await call
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__}")


# Nodes and clients alike: ann, bob, and their peer ids


async def requests(ann, bob, ann_id, bob_id):
    @ann.on_request("upper", concurrency=4, group="workers", version="1.0")
    async def upper(request):
        assert (request.peer, request.name) == (bob_id, "upper")
        if not request.body:
            raise dep2p.HandlerError("nothing to do")
        return request.body.upper() + request.headers.get("end", "").encode()

    await ann.handlers_ready()
    assert (
        await bob.request(ann_id, "upper", body=b"a", timeout_s=9, headers={"end": "!"}, idempotent=True, realm="team")
        == b"A!"
    )
    assert "nothing to do" in str(await raises(dep2p.HandlerError, bob.request(ann_id, "upper", b"")))
    assert dep2p.client.code_of(await raises(dep2p.NoHandlerError, bob.request(ann_id, "absent", b""))) == "D5003"
    assert await bob.broadcast_request("upper", b"b", peers=[ann_id], timeout_s=9) == {ann_id: b"B"}
    await until(bob.offered_services)
    assert await bob.request_any("upper", b"c", group="workers", timeout_s=9) == b"C"
    async with ann.reply("echo") as incoming, anyio.create_task_group() as tasks:

        async def answer():
            request = await anext(incoming)
            await request.respond(body=request.body)

        tasks.start_soon(answer)
        assert await bob.request(ann_id, "echo", b"d") == b"d"


async def notifies(ann, bob, ann_id, bob_id):
    async with ann.listen("news") as news:
        await bob.notify(ann_id, "news", body=b"one", headers={"n": 1})
        first = await anext(news)
        assert (first.peer, first.name, first.body, dict(first.headers)) == (bob_id, "news", b"one", {"n": 1})
        assert await bob.broadcast_notify("news", b"two") == {ann_id: None}
        assert (await anext(news)).body == b"two"


async def reliable(ann, bob, ann_id, bob_id):
    taken = []

    @ann.on_notify("invoice")
    async def invoice(notification):
        taken.append(notification.body)

    await ann.handlers_ready()
    receipt = await bob.send(ann_id, "invoice", body=b"7", reliable=True, ttl_s=60, headers={"a": "b"})
    await receipt.wait()
    assert (taken, receipt.peer, receipt.state, receipt.has_ended) == ([b"7"], ann_id, "acknowledged", True)
    assert await bob.outbox.flush(timeout_s=5) == 0 and not (await now(bob.outbox.listing(failed=True))).items


async def topics(ann, bob, ann_id, bob_id):
    async with bob.subscribe("prices.*") as matched:
        await ann.publish("prices.nuts", b"3", on_no_peers="queue")
        assert (await anext(matched)).topic == "prices.nuts"
    async with await ann.join("stock.bolts") as mine, await bob.join("stock.bolts") as theirs:
        async with theirs.subscribe(buffer_items=64, on_full="drop_oldest") as messages:
            await until(mine.peers)
            result = await mine.publish(body=b"12", headers={"unit": "kg"}, on_no_peers="error")
            message = await anext(messages)
            assert isinstance(message, dep2p.TopicMessage) and list(result.sent_to) == [bob_id]
            assert (message.id, message.topic, message.sender, message.body) == (
                result.id,
                "stock.bolts",
                ann_id,
                b"12",
            )
            assert dict(message.headers) == {"unit": "kg"} and "stock.bolts" in [
                each.topic for each in await now(bob.topics())
            ]
    await raises(dep2p.NoPeersSubscribedError, ann.publish("nobody", b""))


async def gathers(ann, bob, ann_id, bob_id):
    async with await ann.join("count") as topic, bob.subscribe("count") as messages, anyio.create_task_group() as tasks:

        async def answer():
            message = await anext(messages)
            assert message.wants_answer
            await message.reply(b"3")

        tasks.start_soon(answer)
        await until(topic.peers)
        async with ann.gather("count", b"?", quorum=1, timeout_s=9) as answers:
            assert [(each.peer, each.body) async for each in answers] == [(bob_id, b"3")]
        assert answers.result().has_quorum


async def streams(ann, bob, ann_id, bob_id):
    @ann.on_stream("prefix")
    async def prefix(stream):
        async for item in stream:
            await stream.send(stream.body + item)
        await stream.send_eof()

    await ann.handlers_ready()
    async with bob.stream(ann_id, "prefix", body=b">") as stream:
        await stream.send(b"a")
        await stream.send_eof()
        assert [item async for item in stream] == [b">a"]


async def sessions(ann, bob, ann_id, bob_id):
    async def feed(session):
        await session.push(body=session.body)
        await session.wait_closed()

    async def answer(request):
        await request.after(b"after")
        return request.body * 2

    ann.sessions.serve("ticks", feed, on_request=answer)
    await ann.handlers_ready()
    async with bob.sessions.open(ann_id, "ticks", body=b"first", timeout_s=9) as session:
        push = await session.receive()
        assert (push.seq, push.body) == (1, b"first") and await session.request(b"x", timeout_s=9) == b"xx"
        assert (await session.receive()).body == b"after" and session.token


async def queues(ann, bob, ann_id, bob_id):
    here, there = ann.queues.of("team"), bob.queues.at(ann_id)
    await here.create("jobs", {"max_attempts": 3, "msg_timeout_s": 30.0, "retention_items": 10})
    await here.create_channel("jobs", "workers")
    first = await there.publish(
        "jobs", body=b"a", key="k", tags=["t"], priority=0, delay_s=0.0, headers={"h": 1}, timeout_s=9
    )
    await there.publish_many("jobs", [b"b", b"c"])
    late = await there.publish("jobs", b"late", delay_s=3600)
    assert [each.body for each in await there.peek("jobs", count=2)] == [b"a", b"b"]
    async with there.consume("jobs", "workers", max_in_flight=3, count=3) as messages:
        one, two, three = [await anext(messages) for _ in range(3)]
        assert (one.id, one.body, one.key, tuple(one.tags), dict(one.headers), one.attempts) == (
            first,
            b"a",
            "k",
            ("t",),
            {"h": 1},
            1,
        )
        await two.reject("never")
        await three.touch()
        await three.finish()
        await one.finish(durable=True)
    (dead,) = await here.dead_letters("jobs", "workers")
    assert dead.body == b"b" and await here.replay("jobs", "workers", [dead.id]) == 1
    simple = there.simple_consumer("jobs", "workers")
    (received,) = await simple.receive(count=1, wait_s=5, invisible_s=30)
    await simple.change_invisible(received, 60)
    await simple.ack(received)
    info = await here.info("jobs")
    assert (info.name, info.dead, info.deferred, info.options.max_attempts, info.channels[0].name) == (
        "jobs",
        0,
        1,
        3,
        "workers",
    )
    assert await here.cancel_deferred("jobs", [late]) == 1
    async with here.browse("jobs", key="k") as kept:
        assert [each.body async for each in kept] == [b"a"]
    assert (await here.publish_once("jobs", b"o", "id-1")).id == (await here.publish_once("jobs", b"o", "id-1")).id
    await here.set_limits("jobs", dep2p.QueueLimits(member_publish_per_s=100))
    await here.set_schedule("jobs", "yearly", dep2p.Timing(cron="0 8 29 2 *"), b"go")
    assert [each.name for each in await here.schedules("jobs")] == ["yearly"] and (await here.stats("jobs"))[0].lag == 1
    (
        await here.pause("jobs", "workers"),
        await here.resume_all("jobs"),
        await here.empty_all("jobs"),
        await here.delete("jobs"),
    )
    await raises(dep2p.QueueNotFoundError, there.info("jobs"))


async def ordered_queues(ann, bob, ann_id, bob_id):
    orders = await ann.queues.of("team").create("orders", {"partitions": 2, "order": "strict"}, nodes=["self", bob_id])
    handled = []

    async def handle(message):
        if message.body == b"bad":
            raise dep2p.RejectMessage("cannot")
        handled.append((message.key, message.body))

    async with orders.consumer("billing", handle, mode="fifo", concurrency=2):
        async with orders.producer(order="strict") as producer:
            for body in (b"1", b"bad", b"2"):
                await producer.publish(body, key="a")
            await (await producer.send(b"3", key="a")).wait()
        await until(lambda: len(handled) == 3)
    assert handled == [("a", b"1"), ("a", b"2"), ("a", b"3")]
    assert bob_id in [each.node for each in (await ann.queues.of("team").route("orders")).partitions]


async def app_outbox(ann, bob, ann_id, bob_id):
    await ann.queues.create("rows")
    with tempfile.TemporaryDirectory() as folder:
        database = sqlite3.connect(f"{folder}/app.db")
        dep2p.create_outbox(database)
        dep2p.publish_in(database, "rows", b"row", key="k", headers={"n": 1})
        database.commit()
        async with ann.queues.relay(f"{folder}/app.db") as relay:
            await relay.flush()
    assert [(each.body, each.key) for each in await ann.queues.peek("rows")] == [(b"row", "k")]


async def members(ann, bob, ann_id, bob_id):
    assert [each.name for each in await now(ann.realms())] == ["team"] and bob_id in [
        each.peer for each in await now(ann.peers())
    ]
    assert [each.state for each in await now(ann.members("team")) if each.peer == bob_id] == ["up"]
    assert (await bob.connect((await now(ann.listen_addrs()))[0])).peer == ann_id and await ann.ping(bob_id) >= 0
    assert dep2p.Realm.from_invite(await now(ann.invite("team"))).realm.name == "team"
    await now(ann.set_fields({"app": "mailer"}))
    assert (await now(ann.fields()))["app"] == "mailer"
    stranger = dep2p.Identity.generate().peer_id
    await ann.blocks.add(stranger, reason="floods")
    assert [(each.peer, each.reason) for each in await now(ann.blocks.listing())] == [(stranger, "floods")]
    assert await ann.blocks.remove(stranger)


SHARED = (requests, notifies, reliable, topics, gathers, streams, sessions, queues, ordered_queues, app_outbox, members)


# Nodes alone


async def own_node():
    from dep2p.testing import FaultProxy

    with tempfile.TemporaryDirectory() as folder:
        dep2p.Realm.generate("team").save(f"{folder}/team.realm")
        realm = dep2p.Realm.from_psk_file(f"{folder}/team.realm")
        options = {
            "listen": ["/ip4/127.0.0.1/tcp/0"],
            "port_mapping": "off",
            "relay": "off",
            "limits": dep2p.Limits(connections_max=64),
        }
        async with (
            dep2p.Node.open(realm, data_dir=f"{folder}/ann", **options) as ann,
            dep2p.Node.open(realm, **options) as bob,
        ):
            async with FaultProxy.open() as proxy:
                port = await proxy.forward("127.0.0.1", int(ann.listen_addrs()[0].split("/")[4]))
                await bob.connect(f"/ip4/127.0.0.1/tcp/{port}/p2p/{ann.peer_id}", timeout_s=9)
                await ann.tracer.start(Path(folder, "trace"), dep2p.TraceSettings(sample=1.0))
                topic = await ann.join("checked")
                topic.add_validator(lambda message: dep2p.Verdict.ACCEPT if message.body else dep2p.Verdict.REJECT)
                await raises(dep2p.PublishRefusedError, topic.publish(b"", on_no_peers="ok"))
                assert (await ann.tracer.stop("done")).files == 1 and proxy.connections >= 1 and ann.counters()


async def governance():
    from dep2p.testing import MemoryNetwork

    network, first, second = MemoryNetwork(), dep2p.Identity.generate(), dep2p.Identity.generate()
    realm = dep2p.Realm.governed("firm", admin=first.peer_id, authority=dep2p.Identity.generate())
    async with dep2p.Node.open(
        realm, host=network.host(first), identity=first, sealed=dep2p.SealedNames(topics=["hr.>"])
    ) as admin:
        async with dep2p.Node.open(host=network.host(second), identity=second) as guest:
            invite = dep2p.Realm.from_invite(
                await admin.governance().invite(dep2p.InviteTerms(member=dep2p.MemberTerms(name="guest")))
            )
            await guest.join_realm(invite.realm)
            await guest.connect(invite.addrs[0])
            assert admin.governance().resolve("guest") == guest.peer_id
            await raises(dep2p.GovernanceError, guest.governance().rotate())
            await admin.governance().remove("guest", reason="left")
            assert [each.reason for each in admin.governance().ledger().removals] == ["left"]


async def simulator():
    from dep2p.gossipsub.params import go_defaults
    from dep2p.gossipsub.signing.policy import SigningPolicy
    from dep2p.testing import Latency, Scenario, simulate

    dep2p.PublicPubSub(policy=SigningPolicy.STRICT_NO_SIGN), dep2p.GossipParams(), dep2p.ScoreParams()
    report = simulate(
        Scenario(
            nodes=12, publishers=2, messages=3, seed=1, params=go_defaults(), latency=Latency("lognormal", 0.06, 0.5)
        )
    )
    assert report.deliveries.ratio == 1 and report.deliveries.latency_ms.p99 > 0


# Daemons alone


def call(folder, method, path, body=None):
    connection = http.client.HTTPConnection("dep2p")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(20)
    try:
        connection.sock.connect(f"{folder}/control.sock")
        connection.request(
            method, path, body if body is None else json.dumps(body), {"content-type": "application/json"}
        )
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read())
    finally:
        connection.close()


async def daemon_state(client):
    status = await client.status()
    assert (status.peer_id, status.state, status.realms[0].name) == (
        await client.peer_id(),
        "running",
        "team",
    ) and status.listen
    assert (
        await client.healthy()
        and "dep2p_ready 1" in await client.metrics()
        and (await client.config()).values["limits"]
    )
    await client.create_token("scraper", ["metrics"])
    assert [each.name for each in await client.tokens()] == ["scraper"] and not (await client.tracer.status()).is_on
    await client.revoke_token("scraper")


async def control_api(folder):
    text = base64.b64encode(b"hi").decode()
    assert call(folder, "POST", "/v1/queues", {"name": "web", "options": {"max_attempts": 2}})[0] == 201
    assert (
        call(folder, "POST", "/v1/queues/web/messages", {"body": "hi", "encoding": "utf-8", "key": "k", "delay_s": 0})[
            0
        ]
        == 201
    )
    assert call(folder, "GET", "/v1/queues/web/messages?count=1")[1]["messages"][0]["body"] == text
    (message,) = call(
        folder, "POST", "/v1/queues/web/channels/w/receive", {"count": 1, "wait_s": 5, "invisible_s": 30}
    )[1]["messages"]
    assert (
        message["body"] == text
        and not call(folder, "POST", "/v1/queues/web/channels/w/ack", {"handles": [message["handle"]]})[1]["refused"]
    )
    assert (
        call(folder, "GET", "/v1/queues/web/channels/w/dead-letters")[0]
        == call(folder, "POST", "/v1/queues/web/pause", {"all_channels": True})[0]
        == 200
    )
    assert call(folder, "POST", "/v1/topics/t/messages", {"data": text, "on_no_peers": "ok"})[0] == 202
    status, problem = call(folder, "GET", "/v1/queues/absent")
    assert (status, problem["code"]) == (404, "D5201") and call(folder, "GET", "/v1/realms")[1]["realms"][0][
        "members_up"
    ] >= 1


async def commands(folder):
    async def run(line, status=0):
        done = await anyio.run_process(
            [DEP2P, "--json", *line.split()], env=ENVIRONMENT | {"DEP2P_DATA_DIR": folder, "HOME": folder}, check=False
        )
        assert done.returncode == status, f"dep2p {line}: {done.returncode} {done.stderr[-200:]}"
        return json.loads((done.stdout or done.stderr).splitlines()[-1])

    await run("queue create shell --partitions 2")
    await run("queue put shell hello --key k --tag t --delay 0 --header a=b")
    message = await run("queue consume shell workers --count 1")
    assert (message["body"], message["text"], message["key"], message["headers"]) == (
        "aGVsbG8=",
        "hello",
        "k",
        {"a": "b"},
    )
    await run("queue pause shell workers")
    assert (await run("request self absent x", status=4))["code"] == "D5003"
    assert {"peer_id", "version", "listen", "realms", "problems"} <= set(await run("status"))


async def part(label, function, *arguments):
    try:
        with anyio.fail_after(90 if label in ("nodes", "clients") else 25 if label == "commands" else 12):
            await function(*arguments)
        RESULTS[label] = None
    except Exception as error:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        cancelled = error.__context__ if isinstance(error, TimeoutError) else None
        frame, line = (cancelled or error).__traceback__, 0
        while frame:
            line, frame = frame.tb_lineno if frame.tb_frame.f_code.co_filename == __file__ else line, frame.tb_next
        RESULTS[label] = f"line {line}: {type(error).__name__}: {str(error)[:200]}"


async def with_nodes():
    from dep2p.testing import open_nodes

    async with open_nodes(2, realm=dep2p.Realm.generate("team")) as (ann, bob):
        for each in SHARED:
            await part(f"node: {each.__name__}", each, ann, bob, ann.peer_id, bob.peer_id)
    for each in (own_node, governance, simulator):
        await part(f"node: {each.__name__}", each)


async def with_clients(folders):
    async with (
        dep2p.client.Client.open(data_dir=folders[0]) as ann,
        dep2p.client.Client.open(data_dir=folders[1], reconnect_s=0) as bob,
    ):
        realm = dep2p.Realm.generate("team")
        await ann.join_realm(realm), await bob.join_realm(realm)
        await bob.connect((await ann.listen_addrs())[0])
        ids = await ann.peer_id(), await bob.peer_id()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(part, "commands", commands, folders[1])
            for each in SHARED:
                await part(f"client: {each.__name__}", each, ann, bob, *ids)
            await part("client: daemon_state", daemon_state, ann)
            await part("control API", control_api, folders[0])


def main():
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", DeprecationWarning)
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root:
        folders, daemons = [f"{root}/ann", f"{root}/bob"], []
        try:
            for folder in folders:
                flags = ["--listen", "/ip4/127.0.0.1/tcp/0", "--set", "limits.connections_max=64"]
                daemons.append(
                    subprocess.Popen(
                        [*(sys.argv[1:2] or [DEP2P]), "--data-dir", folder, "daemon", *flags],
                        env=ENVIRONMENT | {"HOME": root},
                        stderr=subprocess.DEVNULL,
                    )
                )
            trio.run(part, "nodes", with_nodes)
            deadline = time.monotonic() + 30
            while not all(Path(folder, "control.sock").exists() for folder in folders) and time.monotonic() < deadline:
                time.sleep(0.05)
            asyncio.run(part("clients", with_clients, folders))
        finally:
            for daemon in daemons:
                daemon.kill()
                daemon.wait()
    failed = {label: why for label, why in RESULTS.items() if why}
    for label, why in failed.items():
        print(f"FAILED {label}: {why}")
    print(f"{len(RESULTS) - len(failed)} of {len(RESULTS)} parts of a program for release 0.2.0 run")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
