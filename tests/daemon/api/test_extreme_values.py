"""Whatever the routes accept, from a program or through another member, the daemon works and starts again with it."""

import json
import logging
import random
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import Identity, QueueOptions, Realm
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.controlled_node import open_controlled_node
from dep2p.protocols.queues.options import options_as_dict
from dep2p.testing import MemoryNetwork
from tests.node.realm.rights.matrix.ways import call_asgi

NUMBERS = [
    *(0, 1, -1, 0.5, 5e-324, 1e-9, 1e9, 1e11, 1e13, 1e19, 1e308, 10**400),
    *(2**bits + step for bits in (16, 31, 32, 53, 63, 64) for step in (-1, 0)),
]
TEXTS = ["", "\0", "é" * 100, "x" * 70_000, "\ud800", "\U0010ffff", "a\nb", "../x"]
OPTIONS = {name: value for name, value in options_as_dict(QueueOptions()).items() if type(value) in (int, float)}
QUEUE = "/v1/queues/NAME"
MESSAGE = {"body": "eA==", "key": "k", "tags": ["t"], "priority": 1, "headers": {"n": 1, "t": "x"}}
CHANNEL_LIMITS = {"max_attempts": 1, "msg_timeout_s": 1, "backoff_s": [1], "deliver_per_s": 1}
PRODUCER = {"publisher": "0" * 32, "number": 1}
CALLS = [
    (f"{QUEUE}/channels/other", {"filter": "tag = a", "start": 1}),
    (f"{QUEUE}/messages", {**MESSAGE, "delay_s": 1, "dedup_id": "d"}),
    (f"{QUEUE}/publishes", {**PRODUCER, "messages": [{**MESSAGE, "delay_s": 1}]}),
    (f"{QUEUE}/schedules/s", {**MESSAGE, "timing": {"every_s": 5, "start_s": 1, "time_zone": "UTC"}}),
    (f"{QUEUE}/retention", {"retention_s": 1, "retention_items": 1, "retention_bytes": 1}),
    (f"{QUEUE}/message-size", {"message_bytes_max": 100}),
    (f"{QUEUE}/limits", {"limits": {"publish_per_s": 1_000, "member_publish_per_s": 1_000}}),
    (f"{QUEUE}/channels/c/limits", {"limits": CHANNEL_LIMITS}),
    (f"{QUEUE}/channels/c/seek", {"to": 1}),
    (f"{QUEUE}/channels/c/receive", {"count": 1, "wait_s": 0, "invisible_s": 1, "attempt_id": "a"}),
    (f"{QUEUE}/offsets", {"after": 0, "reader": "r", "reader_timeout_ms": 1, "items_max": 1}),
    (f"{QUEUE}/outbox", {"message": {**MESSAGE, "delay_s": 1}, "ttl_s": 1}),
    ("/v1/tokens", {"name": "NAME", "rights": ["publish:a"], "expires_s": 1}),
    ("/v1/fields", {"fields": {"site": "north"}}),
]


def spoiled(value, rng):
    """Return a body with one extreme value."""
    if isinstance(value, dict):
        key = rng.choice(list(value))
        return {**value, key: spoiled(value[key], rng)}
    if isinstance(value, list):
        return [spoiled(value[0], rng)]
    return rng.choice(TEXTS if isinstance(value, str) else NUMBERS)


class Daemons:
    """A host of queues, and another member."""

    def __init__(self, folder):
        self.folder, self.realm = folder, Realm.generate("team")
        self.identities = {name: Identity.generate() for name in ("host", "other")}
        self.apps, self.faults = {}, []

    def open(self, network, name, **options):
        config = load_config(flags={"node.data_dir": str(self.folder / name)}, environ={})
        identity = self.identities[name]
        return open_controlled_node(config, [self.realm], identity=identity, host=network.host(identity), **options)

    @asynccontextmanager
    async def running(self):
        network = MemoryNetwork()
        async with (
            self.open(network, "host") as host,
            self.open(network, "other", bootstrap=host.node.listen_addrs()) as other,
        ):
            self.apps = {"host": ControlApp(host), "other": ControlApp(other)}
            assert not host.problems and not other.problems
            await trio.sleep(3)
            yield

    async def call(self, side, method, path, body=None):
        if path.startswith("/v1/queues"):
            is_remote = side == "other" and not path.endswith("outbox")
            path += "?realm=team" + f"&peer={self.identities['host'].peer_id}" * is_remote
        content = b"" if body is None else json.dumps(body).encode()
        status, answer = await call_asgi(self.apps[side], method, path, content, wait_s=0.5)
        if status == 500 or b"is malformed" in answer:
            self.faults.append(f"{side}: {method} {path} {content[:300]}: {answer[:300]}")
        return status, answer

    async def use(self, name):
        queue = QUEUE.replace("NAME", name)
        for side in self.apps:
            await self.call(side, "POST", f"{queue}/messages", {"body": "eA==", "dedup_id": side})
            await self.call(side, "POST", f"{queue}/channels/c/consume")
            for view in ("", "/stats", "/schedules", "/deferred"):
                await self.call(side, "GET", queue + view)

    async def stored(self):
        _, queues = await self.call("host", "GET", "/v1/queues")
        found = {}
        for name in (each["name"] for each in json.loads(queues)["queues"]):
            info = json.loads((await self.call("host", "GET", QUEUE.replace("NAME", name)))[1])
            found[name] = info["options"], info.get("limits")
        for side in self.apps:
            tokens = json.loads((await self.call(side, "GET", "/v1/tokens"))[1])["tokens"]
            found[side] = [each["name"] for each in tokens]
        return found


@pytest.mark.parametrize("seed", [pytest.param(each, marks=[pytest.mark.long] * (each > 1)) for each in range(30)])
async def test_a_daemon_starts_again_with_all_that_it_has_accepted(autojump_clock, tmp_path, caplog, seed):
    daemons, rng, accepted = Daemons(tmp_path), random.Random(seed), []
    async with daemons.running():
        for number, option in enumerate(OPTIONS):
            name, side = f"q{number}", rng.choice(list(daemons.apps))
            options = {each: rng.choice(NUMBERS[7:]) for each in rng.sample(list(OPTIONS), 1)}
            options[option] = rng.choice(NUMBERS)
            if "msg_timeout_s" in options:
                options["msg_timeout_max_s"] = options["msg_timeout_s"]
            if rng.random() < 0.2:
                options["capture"] = name
            for given in (options, {}):
                await daemons.call(side, "POST", "/v1/queues", {"name": name, "options": given})
            await daemons.call("host", "POST", f"/v1/queues/{name}/channels/c", {})
            for path, body in rng.sample(CALLS, 8):
                body = json.loads(json.dumps(spoiled(body, rng)).replace("NAME", name))
                status, _ = await daemons.call(rng.choice([side, "host"]), "POST", path.replace("NAME", name), body)
                accepted.append(200 <= status < 300)
            await daemons.use(name)
        before = await daemons.stored()
    async with daemons.running():
        assert await daemons.stored() == before
        for number in range(len(OPTIONS)):
            await daemons.use(f"q{number}")
    assert not daemons.faults
    assert not [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]
    assert sum(accepted) > len(accepted) / 10
