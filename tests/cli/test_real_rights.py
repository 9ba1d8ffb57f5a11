"""Tokens and blocked peers of a real daemon, as its owner and a program use them."""

import socket
from pathlib import Path

import httpx
import pytest
import trio

from dep2p.client import AccessDeniedError, Client, FeedEndedError
from dep2p.identity import Identity
from tests.cli.real_daemons_setup import Person

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


def test_the_owner_limits_a_program_revokes_its_token_and_blocks_a_peer(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        addr = f"127.0.0.1:{probe.getsockname()[1]}"
    with Person(tmp_path, "ann") as ann:
        ann.environment["DEP2P_CONTROL_TLS"] = addr
        ann.start()
        ann.run("realm", "new", "team")
        rights = "publish:hall.*,subscribe:hall.>,queue-publish:jobs,queue-administer:jobs"
        secret = ann.run("token", "create", "app", "--rights", rights, "--expires", "1d").stdout.strip()
        assert "publish:hall.*" in ann.run("token", "ls").stdout
        fingerprint = ann.json("token", "show")["fingerprint"]

        async def program() -> None:
            async with Client.open(tcp=addr, token=secret, fingerprint=fingerprint) as client:
                await client.queues.create("jobs")
                await client.queues.publish("jobs", b"one")
                with pytest.raises(AccessDeniedError) as denied:
                    await client.publish("alarms", b"fire")
                assert denied.value.right == "publish:alarms"
                with pytest.raises(AccessDeniedError, match="owner"):
                    await client.admin.create_token("more", ["publish"])
                async with client.subscribe("hall.*") as messages:
                    await client.publish("hall.temp", b"21")
                    assert "21" in repr(await anext(messages))
                    await trio.to_thread.run_sync(ann.run, "token", "revoke", "app")
                    with pytest.raises(FeedEndedError, match="token"):
                        async for _ in messages:
                            pass

        trio.run(program)

        stranger = Identity.generate().peer_id
        ann.run("peer", "block", stranger, "--reason", "floods")
        assert "floods" in ann.run("peer", "blocked").stdout
        assert ann.json("peer", "unblock", stranger[-6:]) == {"peer": stranger, "was_blocked": True}


def test_commands_take_a_members_name_from_a_token_without_observe(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        addr = f"127.0.0.1:{probe.getsockname()[1]}"
    with Person(tmp_path, "desk") as desk:
        desk.environment |= {"DEP2P_CONTROL_TLS": addr, "XDG_CONFIG_HOME": str(tmp_path / "config")}
        desk.start()
        desk.run("realm", "new", "team")
        desk.run("realm", "admit", "self", "--name", "desk")
        desk.run("queue", "create", "jobs", "--realm", "team")
        rights = "request:log,queue-publish:jobs,queue-administer:jobs,serve:dep2p.file"
        secret = desk.run("token", "create", "script", "--rights", rights).stdout
        fingerprint = desk.json("token", "show")["fingerprint"]
        desk.run("context", "add", "script", "--addr", addr, "--fingerprint", fingerprint, data=secret)

        def script(line: str, expect: int | None = 0) -> str:
            return desk.run("--context", "script", *line.split(), expect=expect).stderr

        script("notify desk log hello")
        script("send desk log hello --timeout 0.1")
        script("queue put jobs hello --peer desk")
        script("queue create jobs --peer desk --consume desk")
        assert desk.json("queue", "info", "jobs", "--realm", "team")["access"]["consume"] == [desk.peer_id]
        assert "no member has the name 'dusk'" in script("notify dusk log hello", None)
        for line in (f"notify {desk.peer_id[:12]} log hello", f"stream receive --from desk {tmp_path}"):
            assert "observe" in script(line, None)


def test_a_new_owners_token_ends_the_old_one_and_its_feeds_at_once(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        addr = f"127.0.0.1:{probe.getsockname()[1]}"
    with Person(tmp_path, "ann") as ann:
        ann.start("--set", f"control.tcp={addr}")
        ann.run("realm", "new", "team")
        file = ann.directory / "control.token"
        old = file.read_text().strip()

        async def program() -> None:
            async with Client.open(tcp=addr, token=old) as client, client.subscribe("chat") as messages:
                await trio.to_thread.run_sync(ann.run, "token", "new")
                with pytest.raises(FeedEndedError, match="token"):
                    async for _ in messages:
                        pass

        trio.run(program)
        with httpx.Client(base_url=f"http://{addr}", trust_env=False) as http:
            for token, status in ((old, 401), (file.read_text().strip(), 200)):
                assert http.get("/v1/status", headers={"authorization": f"Bearer {token}"}).status_code == status
