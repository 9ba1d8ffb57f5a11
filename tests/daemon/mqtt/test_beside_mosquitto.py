"""Debian's Mosquitto as the reference for logins and rules, and as the other end of a bridge."""

import logging
import random
import ssl
from contextlib import suppress
from itertools import product

import pytest
import trio

from bench.harness.servers import free_port
from dep2p.cli.commands.mosquitto_conf import import_mosquitto
from tests.daemon.mqtt.beside_mosquitto_setup import (
    WAIT_S,
    WITH_MOSQUITTO,
    certificate,
    dial,
    log_in,
    mosquitto,
    publish,
    topics_so_far,
)
from tests.daemon.mqtt.logins_setup import password_line
from tests.daemon.mqtt.world import RawClient, connect_packet, open_sites

pytestmark = WITH_MOSQUITTO

NAMES = ["a", "b.c", "d é", "*", "+", "#"]
LEVELS = ["a", "b.c", "d é", "*", "$x"]
TOPICS = ["/".join(each) for size in (1, 2, 3) for each in product(LEVELS, repeat=size)] + ["/a", "a/", "a//a"]


def some_filter(rng, *more):
    levels = rng.choices([*LEVELS, "+", "+", "+", *more], k=rng.randrange(3))
    return "/".join([*levels, rng.choice(["#", "#", "+", "a", *more])])


def some_rules(rng, word, *more):
    accesses = rng.choices(["read", "write", "readwrite", "readwrite", "deny"], k=rng.randrange(6))
    return "".join(f"{word} {access} {some_filter(rng, *more)}\n" for access in accesses)


async def decisions(open_stream, seed):
    rng, found, clients = random.Random(seed), {}, {}
    logins = [{}, *({"user": each, "password": "pw"} for each in [*NAMES, "nobody"]), {"user": "a", "password": "no"}]
    for login, client_id in zip(logins, rng.sample([*NAMES, "x", "y", "z"], len(logins)), strict=True):
        text = some_filter(rng)
        client, key = await log_in(await open_stream(), client_id, text, **login), (login.get("user"), client_id, text)
        found["login", key], clients[key] = client.codes, client
    accepted = {key: each for key, each in clients.items() if not each.codes[0]}
    for key, client in accepted.items():
        found["write", key] = dict(zip(TOPICS, await publish(client, TOPICS), strict=True))
    for key, client in accepted.items():
        found["read", key] = await topics_so_far(client)
    for client in clients.values():
        await client.stream.aclose()
    return found


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.long) for each in range(2, 30))])
async def test_the_same_files_give_the_same_decisions(tmp_path, seed):
    rng, port, passwords, acl = random.Random(seed), free_port(), tmp_path / "passwords", tmp_path / "acl"
    passwords.touch()
    for user in NAMES:
        hashing = rng.choice(["sha512", "sha512-pbkdf2"])
        await trio.run_process(["mosquitto_passwd", "-H", hashing, "-b", passwords, user, "pw"])
    users = "".join(f"user {user}\n{some_rules(rng, 'topic')}" for user in rng.choices(NAMES, k=8))
    acl.write_text(some_rules(rng, "topic") + users + some_rules(rng, "pattern", "%u", "%c", "%u", "%c"))
    text = (
        f"listener {port} 127.0.0.1\npassword_file {passwords}\nacl_file {acl}\n" + seed % 2 * "allow_anonymous true\n"
    )
    async with mosquitto(tmp_path / "conf", text):
        expected = await decisions(lambda: dial(port), seed)
    async with open_sites(**import_mosquitto(tmp_path / "conf").settings) as (site,):

        async def open_stream():
            return site.open()

        assert await decisions(open_stream, seed) == expected
    assert any(any(each.values()) for key, each in expected.items() if key[0] == "write")


async def until(condition):
    with trio.fail_after(WAIT_S):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.02)


async def test_a_certificate_names_its_user_while_its_authority_is_trusted(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    server, plug, stranger = (certificate(tmp_path, each) for each in ("server", "plug", "stranger"))
    (tmp_path / "acl").write_text("pattern %u/#")
    tls = {"tls": "127.0.0.1:0", "tls_cert_file": server[0], "tls_key_file": server[1], "tls_client_ca_file": plug[0]}
    async with open_sites(**tls, tls_client_is_user=True, acl_file=str(tmp_path / "acl")) as (site,):
        site.server.listen()
        await site.server.listeners["tls"].socket.aclose()

        def secured(files):
            context = ssl.create_default_context(cafile=server[0])
            if files:
                context.load_cert_chain(*files)
            return trio.SSLStream(site.open("tls", needs_token=True), context, server_hostname="127.0.0.1")

        client_of_plug = await log_in(secured(plug), "p", user="admin", password="any")
        assert await publish(client_of_plug, ["plug/a", "admin/a"]) == [True, False]
        for files in (stranger, None):
            await (client := RawClient(secured(files), 5)).send(connect_packet())
            with suppress(trio.BrokenResourceError):  # the server may have closed before the write
                assert await client.read(wait_s=WAIT_S) is None
        await until(lambda: caplog.text.count("failed the handshake") == 2)
        old, new = ((tmp_path / f"{each}.crt").read_text() for each in ("plug", "stranger"))
        (tmp_path / "plug.crt").write_text(old + new)
        await until(lambda: len(site.server.tls["tls"].authorities) == 2)
        assert await publish(client_of_plug, ["plug/a"]) == [True]
        (tmp_path / "plug.crt").write_text(new)
        assert (await client_of_plug.read(14, wait_s=WAIT_S))[1][0] == 0x87
        assert (await log_in(secured(stranger), "s")).codes == [0]


@pytest.mark.long_except("3.1.1-#")
@pytest.mark.parametrize(("version", "taken"), [("5", "#"), ("3.1.1", "#")])
async def test_a_bridge_keeps_messages_through_an_outage_and_a_crash_and_echoes_none(tmp_path, version, taken):
    cloud, own, plain, port = certificate(tmp_path, "cloud"), certificate(tmp_path, "farm"), free_port(), free_port()
    text = f"allow_anonymous true\nlistener {plain} 127.0.0.1\nlistener {port} 127.0.0.1\nrequire_certificate true\n"
    text += f"certfile {cloud[0]}\nkeyfile {cloud[1]}\ncafile {own[0]}\n"
    bridge = {"out": ("up/#",), "in": (taken,), "prefix": "farm/", "version": version}
    bridge |= {"ca_file": cloud[0], "cert_file": own[0], "key_file": own[1]}
    topics = [f"up/{each}" for each in range(100)]
    async with open_sites(bridge=f"127.0.0.1:{port}", **{f"bridge_{k}": v for k, v in bridge.items()}) as (site,):
        await publish(await log_in(site.open(), "sensor"), ["private", *topics])
        await until(lambda: site.server.counts["bridge_connections_failed"])
        await site.crash()
        async with mosquitto(tmp_path / "conf", text), await dial(plain) as stream:
            far = await log_in(stream, "far", "#")
            await site.start()
            for topic in topics:
                assert far.parse(*await far.read(3, wait_s=WAIT_S)).topic == f"farm/{topic}"
            near = await log_in(site.open(), "near", "#")
            await publish(near, ["up/state"], retain=True)
            assert far.parse(*await far.read(3, wait_s=WAIT_S)).retain
            await publish(far, ["down/other", "farm/down/gate"])
            assert [near.parse(*await near.read(3, wait_s=WAIT_S)).topic for _ in range(2)] == ["up/state", "down/gate"]
            await until(lambda: not site.server.status().backlog)


async def test_a_bridge_does_not_trust_an_unknown_certificate(tmp_path, caplog):
    cloud, port = certificate(tmp_path, "cloud"), free_port()
    async with mosquitto(tmp_path / "conf", f"listener {port} 127.0.0.1\ncertfile {cloud[0]}\nkeyfile {cloud[1]}\n"):
        await (await dial(port)).aclose()
        async with open_sites(bridge=f"127.0.0.1:{port}", bridge_out=("#",)) as (site,):
            await until(lambda: "CERTIFICATE_VERIFY_FAILED" in caplog.text)
            assert not site.server.clients()[0].connected


@pytest.mark.long_except("3.1.1")
@pytest.mark.parametrize("version", ["5", "3.1.1"])
async def test_a_bridge_logs_in_once_its_password_file_is_right(tmp_path, caplog, version):
    port, secret = free_port(), tmp_path / "secret"
    (tmp_path / "users").write_text(password_line("farm", "pass wörd"))
    secret.write_text("hunter2")
    bridge = {"out": ("#",), "tls": False, "user": "farm", "password_file": str(secret), "version": version}
    settings = {f"bridge_{key}": value for key, value in bridge.items()}
    async with (
        mosquitto(tmp_path / "conf", f"listener {port} 127.0.0.1\npassword_file {tmp_path}/users\n"),
        await dial(port) as stream,
        open_sites(bridge=f"127.0.0.1:{port}", prefix="barn/", **settings) as (site,),
    ):
        far = await log_in(stream, "far", "#", user="farm", password="pass wörd")
        await until(lambda: "NOT_AUTHORIZED" in caplog.text)
        await publish(await log_in(site.open(), "sensor"), ["temp"])
        secret.write_bytes("pass wörd\r\n".encode("utf-8-sig"))
        assert far.parse(*await far.read(3, wait_s=WAIT_S)).topic == "temp"
    assert "hunter2" not in caplog.text
    assert ("cannot report" in caplog.text) == (version != "5")
