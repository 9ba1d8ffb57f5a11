"""Calls, commands, routes and a setting that release 0.1.0 documented. They must go on working."""

import json
import logging
import os
import sqlite3
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path

import trio

import dep2p
from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
RESULTS = {}


async def part(label, step):
    try:
        with trio.fail_after(20):
            assert await step() is not False, "a wrong result"
        RESULTS[label] = None
    except Exception as error:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        RESULTS[label] = f"{type(error).__name__}: {' '.join(str(error).split())[:140]}"


async def library():
    realm = dep2p.Realm.generate("team")
    async with dep2p.Node.open(realm, listen=LOOPBACK) as ann, dep2p.Node.open(realm, listen=LOOPBACK) as bob:
        await bob.connect(ann.listen_addrs()[0])
        jobs = await ann.queues.create("jobs")

        @ann.on_request("ping")
        async def ping(request):
            return b"pong"

        @ann.on_request("echo")
        async def echo(request):
            return request.data

        async def message_data():
            async with (await ann.join("chat")).subscribe() as messages:
                await bob.publish("chat", b"x", on_no_peers="queue")
                return (await anext(messages)).data == b"x"

        async def push_data():
            ann.sessions.serve("feed", lambda session: session.push(b"x"))
            async with bob.sessions.open(ann.peer_id, "feed") as session:
                return (await anext(session)).data == b"x"

        async def publish_in():
            database = sqlite3.connect(":memory:")
            dep2p.create_outbox(database)
            dep2p.publish_in(database, "jobs", b"x", order_key="k")

        async def info():
            return (await ann.queues.info("jobs"))["name"] == "jobs"

        async def imports():
            from dep2p import Message, Notice, RealmStatus, TopicStatus  # noqa: F401
            from dep2p.gossipsub.signing import SigningPolicy  # noqa: F401

        await part("request(timeout=)", lambda: bob.request(ann.peer_id, "ping", b"", timeout=5))
        await part("request(data=)", lambda: bob.request(ann.peer_id, "ping", data=b""))
        await part("Request.data", lambda: bob.request(ann.peer_id, "echo", b"x"))
        await part("Message.data", message_data)
        await part("Push.data", push_data)
        await part("publish(order_key=)", lambda: jobs.publish(b"x", order_key="k"))
        await part("publish_in(order_key=)", publish_in)
        await part(
            "receive(invisible_duration_s=)",
            lambda: jobs.simple_consumer("w").receive(1, wait_s=0.1, invisible_duration_s=30),
        )
        await part("queues.info()[…]", info)
        await part("queues.pause(name)", lambda: ann.queues.pause("jobs"))
        await part("imports", imports)


async def daemon(folder):
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("DEP2P_", "XDG_"))} | {"HOME": folder}
    base = [DEP2P, "--data-dir", folder]

    async def run(line):
        done = await trio.run_process(
            [*base, *line.split()], env=environment, capture_stdout=True, capture_stderr=True, check=False
        )
        assert done.returncode == 0, f"exit {done.returncode}: {done.stderr.decode()}"
        return done.stdout

    async def http(method, path, body=""):
        async with await trio.open_unix_socket(f"{folder}/control.sock") as stream:
            head = (
                f"{method} {path} HTTP/1.1\r\nHost: dep2p\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
            )
            await stream.send_all((head + body).encode())
            answer = b"".join([piece async for piece in stream]).decode()
        assert answer[9] == "2", answer[9:12] + answer.partition('"detail"')[2]
        return answer

    async def status_as_dict():
        return bool((await client.status())["peer_id"])

    async def json_data():
        return "data" in json.loads(await run("queue consume jobs workers --count 1 --json"))

    async def peek_data():
        return '"data"' in await http("GET", "/v1/queues/jobs/messages")

    async def setting():
        Path(folder, "old.toml").write_text("[limits]\nhandshake_failures_per_address_per_min = 10\n")
        await run(f"config check {folder}/old.toml")

    process = subprocess.Popen([*base, "daemon", "--listen", *LOOPBACK], env=environment, stderr=subprocess.DEVNULL)
    try:
        await run("status --wait 30")
        await run("realm new team")
        await http("POST", "/v1/queues", '{"name": "jobs"}')
        await run("queue put jobs one two")
        await part("queue consume --json has data", json_data)
        async with Client.open(data_dir=folder) as client:
            await part("client.status()[…]", status_as_dict)
            await part("client.queue_put", lambda: client.queue_put("jobs", b"x"))
            await part("client.realm_members", lambda: client.realm_members("team"))
        await part(
            "POST messages with data",
            lambda: http("POST", "/v1/queues/jobs/messages", '{"data": "eA==", "defer_s": 0}'),
        )
        await part("GET messages has data", peek_data)
        await part("GET dead", lambda: http("GET", "/v1/queues/jobs/channels/workers/dead"))
        await part("POST pause without a channel", lambda: http("POST", "/v1/queues/jobs/pause", "{}"))
        lines = (
            "queue put jobs x --defer 1s",
            "queue pause jobs --channel workers",
            "queue resume jobs",
            "queue create far --realm team --node home",
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(part, "a setting", setting)
            for line in lines:
                nursery.start_soon(part, line, lambda line=line: run(line))
    finally:
        process.kill()
        process.wait()


warnings.simplefilter("ignore", DeprecationWarning)
logging.disable(logging.CRITICAL)
trio.run(library)
with tempfile.TemporaryDirectory(prefix="dep2p-") as made:
    trio.run(daemon, made)
failed = {label: why for label, why in RESULTS.items() if why}
for label, why in failed.items():
    print(f"FAILED {label}: {why}")
print(f"{len(RESULTS) - len(failed)} of {len(RESULTS)} calls, commands and routes of release 0.1.0 still work")
sys.exit(1 if failed else 0)
