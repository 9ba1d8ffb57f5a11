"""Listeners beyond loopback: TLS first, then a token, then its rights for each topic."""

import datetime
import json
import ssl
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from dep2p.config.nsq import NsqConfig
from dep2p.daemon.http.client_listeners import ListenerDemands
from dep2p.daemon.nsq import http
from dep2p.daemon.nsq.connection import STRANGER_S
from dep2p.daemon.nsq.directory import LISTING_NAME, RealmDirectory
from dep2p.daemon.nsq.listeners import listener_tls, open_listeners
from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import open_nodes
from tests.daemon.nsq.world import NsqClient, NsqWorld, nsq_world
from tests.node.realm.rights.certificates import certify

Clock = trio.testing.MockClock
PUBLIC = ListenerDemands(tls=True, token=True)


class Secured(NamedTuple):
    world: NsqWorld
    tokens: TokenTable
    secret: str
    trust: ssl.SSLContext

    async def client(self) -> NsqClient:
        """A client behind its handshake."""
        plain = await self.world.client(demands=PUBLIC)
        answer = await plain.identify(tls_v1=True)
        assert answer["tls_v1"] and answer["auth_required"]
        stream = trio.SSLStream(plain.stream, self.trust, server_hostname="localhost", https_compatible=True)
        client = NsqClient(trio.StapledStream(stream, stream))
        assert await client.response() == "OK"
        return client

    async def known_client(self) -> NsqClient:
        client = await self.client()
        assert json.loads(await client.ask("AUTH", self.secret.encode()))["identity"] == "app"
        return client


@asynccontextmanager
async def secured(folder: Path) -> AsyncGenerator[Secured]:
    tokens = TokenTable(folder / "tokens")
    _, secret = await tokens.create("app", RightSet.parse("queue-publish:in,queue-consume:out,queue-administer:own"))
    async with nsq_world() as world:
        world.server.tokens = tokens
        world.server.tls = listener_tls(NsqConfig(), folder, asks_certificate=False)
        yield Secured(world, tokens, secret, ssl.create_default_context(cafile=folder / "nsq.crt"))


async def test_nothing_is_done_without_tls_a_token_and_its_right(autojump_clock: Clock, tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        for line, body in (("PUB in", b"x"), ("SUB out c", None), ("AUTH", site.secret.encode())):
            assert "TLS required" in await (await site.world.client(demands=PUBLIC)).ask(line, body)
        for line, body in (("PUB in", b"x"), ("DPUB in 1", b"x"), ("MPUB in", None), ("SUB out c", None)):
            assert (await (await site.client()).ask(line, body)).startswith("E_AUTH_FIRST")
        assert await (await site.client()).ask("AUTH", site.secret.encode() + b"x") == "E_AUTH_FAILED AUTH failed"
        for line, body in (("PUB out", b"x"), ("DPUB out 1", b"x"), ("SUB in c", None), ("PUB in.2026.invoices", b"x")):
            assert (await (await site.known_client()).ask(line, body)).startswith("E_UNAUTHORIZED")
        assert site.world.engine.queue_names("") == []
        client = await site.known_client()
        assert await client.ask("PUB in", b"x") == "OK"
        await client.subscribe("out")
        assert await client.silent(2 * STRANGER_S)
        await site.tokens.revoke("app")
        assert "revoked" in await client.response()
        assert await client.frame() is None


async def test_a_stranger_gets_little_time_few_bytes_and_no_command_into_tls(
    autojump_clock: Clock, tmp_path: Path
) -> None:
    async with secured(tmp_path) as site:
        with trio.fail_after(STRANGER_S + 1):
            assert await (await site.client()).frame() is None
        assert (await (await site.client()).ask("AUTH", bytes(1_000_000))).startswith("E_AUTH_FIRST")
        body = b'{"feature_negotiation":true,"tls_v1":true}'
        for added in (b"NOP\n", b"PUB in", b"AUTH\n"):
            client = await site.world.client(demands=PUBLIC)
            await client.stream.send_all(b"IDENTIFY\n" + len(body).to_bytes(4) + body + added)
            assert (await client.response()).startswith("E_IDENTIFY_FAILED")
        assert (await (await site.client()).ask("IDENTIFY", body)).startswith("E_IDENTIFY_FAILED")


async def test_every_route_but_ping_needs_tls_a_token_and_a_right(autojump_clock: Clock, tmp_path: Path) -> None:
    async with secured(tmp_path) as site:

        async def status(method: str, path: str, secret: str, *, has_tls: bool = True) -> int:
            app = partial(http.NsqHttp(site.world.server), caller=http.HttpCaller(demands=PUBLIC, has_tls=has_tls))
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://far") as client:
                headers = {"authorization": f"Bearer {secret}"} if secret else {}
                return (await client.request(method, path, headers=headers, content=b"x")).status_code

        for method, path in http._ROUTES:  # pyright: ignore[reportPrivateUsage]
            if path != "/ping":
                assert await status(method, f"{path}?topic=in", site.secret, has_tls=False) == 403
                assert await status(method, f"{path}?topic=in", "") == 401
                assert await status(method, f"{path}?topic=foreign&topic=own&channel=c", site.secret) == 403
        for path in ("/nodes?topic=own", "/topics?topic=own", "/config/log_level?topic=own", "/stats", "/stats?topic="):
            assert await status("GET", path, site.secret) == 403
        assert await status("POST", "/pub?topic=in", site.secret) == 200
        assert await status("POST", "/topic/create?topic=own", site.secret) == 200


def certificate_of(name: str, path: Path) -> Path:
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={name}")
    now, day = datetime.datetime.now(datetime.UTC).replace(tzinfo=None), datetime.timedelta(days=1)
    made = x509.CertificateBuilder(subject, subject, key.public_key(), 1, now - day, now + day)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(made.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM) + secret)
    return path


@pytest.mark.real
async def test_a_tool_follows_to_https_and_its_certificate_stands_for_a_token(tmp_path: Path) -> None:
    right, forged = certificate_of("app", tmp_path / "right"), certificate_of("app", tmp_path / "forged")
    config = NsqConfig(http="127.0.0.1:0", https="127.0.0.1:0", auth="always", tls_client_ca_file=str(right))
    async with secured(tmp_path) as site, trio.open_nursery() as nursery:
        server = site.world.server
        server.listeners = open_listeners(config)
        server.https_tls = listener_tls(config, tmp_path, asks_certificate=True)
        await nursery.start(server.run)

        async def post(origin: str, certificate: Path) -> httpx.Response:
            site.trust.load_cert_chain(certificate)
            async with httpx.AsyncClient(verify=site.trust, trust_env=False, timeout=60) as client:
                return await client.post(f"{origin}/topic/create?topic=own")

        refusal = await post(f"http://{server.listeners['http'].address}", right)
        origin = f"https://127.0.0.1:{refusal.json()['https_port']}"
        assert (await post(origin, right)).status_code == 200
        with pytest.raises((httpx.TransportError, ssl.SSLError)):
            await post(origin, forged)
        await site.tokens.revoke("app")
        assert (await post(origin, right)).status_code == 401
        await server.stop()


@pytest.mark.real
async def test_a_listener_beyond_loopback_demands_both() -> None:
    listeners = open_listeners(NsqConfig(listen="0.0.0.0:0", http="127.0.0.1:0"))
    for each in listeners.values():
        await each.socket.aclose()
    assert [each.demands for each in listeners.values()] == [PUBLIC, ListenerDemands()]


async def test_a_web_page_is_refused_over_tls_too(autojump_clock: Clock, tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        app = partial(http.NsqHttp(site.world.server), caller=http.HttpCaller(demands=PUBLIC, has_tls=True))
        headers = {"authorization": f"Bearer {site.secret}", "origin": "https://page.example"}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://far") as client:
            assert "ORIGIN_REFUSED" in (await client.post("/pub?topic=in", headers=headers, content=b"x")).text


async def test_only_an_observer_gets_a_members_list_of_topics(autojump_clock: Clock) -> None:
    async with open_nodes(2) as (node, member):
        RealmDirectory(node, node.realm().name, Counter()).answer_with(lambda: "topics")
        for rights, answer in [("observe", b'"topics"'), ("request", b"")]:
            certify(member, rights, at=[node])
            assert await member.request(node.peer_id, LISTING_NAME, b"") == answer
