"""Typed bodies and handlers' codes between two releases, from the command line and over HTTP."""

import json
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import anyio
import httpx
import pytest

from bench.upgrade.releases import THIS_TREE, daemon_command, plain_environment, python_of
from dep2p import Realm
from dep2p.client import Client, HandlerError
from tests.compatibility.mixed_realm_program import until

OLD_PROGRAM = """
import asyncio, sys
from dep2p import HandlerError, Realm
from dep2p.client import Client

async def main(folder, invite, addr, peer):
    async with Client.open(data_dir=folder, call_reconnect_s=60) as client:
        await client.join_realm(Realm.from_invite(invite).realm)
        await client.connect(addr)
        print((await client.request(peer, "double", b'{"count": 1}')).decode(), flush=True)
        try:
            await client.request(peer, "double", b"{}")
        except HandlerError as error:
            print(error, flush=True)
        async with client.reply("old", group="old") as requests:
            async for request in requests:
                await request.fail(f"[code=old] {request.headers['content-type']} {request.body.decode()}")

asyncio.run(main(*sys.argv[1:]))
"""


@dataclass
class Order:
    count: int


async def double(order: Order) -> Order:
    return Order(2 * order.count)


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(400)
async def test_both_releases_the_command_line_and_http_pass_types_and_codes(tree_of) -> None:
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, ExitStack() as stack:
        old, new = Path(root, "old"), Path(root, "new")

        def start(*command, **pipes):
            process = stack.enter_context(subprocess.Popen(command, env=plain_environment(), text=True, **pipes))
            stack.callback(process.kill)
            return process

        async def error_of(*words):
            command = [*python_of(THIS_TREE), "-m", "dep2p", "--json", "--data-dir", new, *words]
            return json.loads((await anyio.run_process(command, env=plain_environment(), check=False)).stderr)

        async def old_one_listens():
            return (old / "control.sock").exists()

        start(*daemon_command(THIS_TREE, old))
        start(*daemon_command(THIS_TREE, new))
        async with Client.open(data_dir=new) as client:
            await until(client.healthy)
            await until(old_one_listens)
            await client.join_realm(Realm.generate("team"))
            client.on_request("double")(double)
            await client.handlers_ready()
            arguments = old, await client.invite(), (await client.listen_addrs())[0], await client.peer_id()
            program = start(*python_of(tree_of("0.2.0")), "-c", OLD_PROGRAM, *arguments, stdout=subprocess.PIPE)

            with pytest.raises(HandlerError) as raised:
                await client.request_any("old", Order(5), timeout_s=120)
            assert (raised.value.app_code, raised.value.detail) == ("old", 'application/json {"count":5}')
            assert program.stdout.readline() == '{"count":2}\n'
            assert program.stdout.readline().startswith("[code=invalid_body] field `count`: ")

            script = "echo trying >&2; echo '[code=sold_out] none left' >&2; exit 3"
            words = "--data-dir", new, "reply", "buy", "--group", "shop", "--command", script
            start(*python_of(THIS_TREE), "-m", "dep2p", *words, stderr=subprocess.DEVNULL)
            assert (await error_of("request", "--any", "buy", "x", "--timeout", "120"))["app_code"] == "sold_out"
            assert (await error_of("request", "self", "double", '{"count": []}'))["field"] == "count"

            transport = httpx.AsyncHTTPTransport(uds=str(new / "control.sock"))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=60) as http:
                call = {"peer": await client.peer_id(), "name": "double", "data": "{}", "encoding": "utf-8"}
                problem = (await http.post("/v1/requests", json=call)).json()
            assert (problem["code"], problem["app_code"], problem["field"]) == ("D5002", "invalid_body", "count")
