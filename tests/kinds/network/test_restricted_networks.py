"""Members in networks that allow only a proxy, or have only IPv6."""

import re
from contextlib import ExitStack

import anyio
import pytest

from bench.network import web
from bench.network.daemons import daemons_on
from dep2p.client import Client
from dep2p.daemon.http.certificate import make_certificate
from tests.compatibility import mixed_realm_program as patterns
from tests.docs.howto.pages import text_of
from tests.tools import missing

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]
NAME, HUB, LOGIN = "hub.example.org", "192.0.0.64", ("ann", "hunter2")


def first_block(language):
    return re.search(f"```{language}\n(.*?)```", text_of("behind-a-router", since="Use port 443"), re.DOTALL)[1]


def exchange(chosen, one, other, stage):
    """Run the patterns in both directions between two daemons."""

    async def run():
        async with Client.open(data_dir=one.data_dir) as first, Client.open(data_dir=other.data_dir) as second:
            peer = await second.peer_id()

            async def sees(client, member):
                return any(each.peer == member and each.state == "up" for each in await client.members())

            async def have_met():
                return await sees(first, peer) and await sees(second, await first.peer_id())

            await patterns.step("meeting", patterns.until, have_met)
            await patterns.both_ways(chosen, first, second, stage)
            return {each.peer: each.connections[-1].addr for each in await first.peers()}[peer]

    return anyio.run(run)


def test_members_behind_proxies_join_through_nginx_and_every_pattern_works(lab, tmp_path, monkeypatch) -> None:
    """The offices have no route to the internet and no DNS. The hub is set up as the how-to says."""
    if absent := web.missing_programs():
        missing(f"{absent} are not installed: make services")
    switch = lab.switch("net")
    server = lab.host("hub", [f"{HUB}/24"], switch)
    gateway = lab.host("gateway", ["192.0.0.65/24", "10.1.0.1/24", "10.2.0.1/24"], switch)
    gateway.run("sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward")
    offices = lab.host("ann", ["10.1.0.2/24"], switch), lab.host("bob", ["10.2.0.2/24"], switch)
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    make_certificate(cert, key, [NAME])
    for name in ("https_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with ExitStack() as stack:
        stack.enter_context(web.nginx(server, tmp_path, cert, key, first_block("nginx")))
        stack.enter_context(web.http_proxy(gateway, tmp_path, LOGIN, {NAME: HUB}))
        stack.enter_context(web.socks_proxy(gateway, tmp_path, LOGIN, {NAME: HUB}))
        hub, bob = stack.enter_context(daemons_on(tmp_path, server, offices[1]))
        monkeypatch.setenv("HTTPS_PROXY", f"http://ann:hunter2@10.1.0.1:{web.HTTP_PROXY_PORT}")
        (ann,) = stack.enter_context(daemons_on(tmp_path, offices[0]))
        (hub.data_dir / "config.toml").write_text(first_block("toml"))
        trust = ("--set", f"node.wss_ca_file={cert}")
        hub.start(listen=())
        ann.start(*trust, listen=())
        bob.start(*trust, "--set", f"node.proxy=socks5://ann:hunter2@10.2.0.1:{web.SOCKS_PORT}", listen=())
        for daemon in (hub, ann, bob):
            daemon.wait_started()
        hub.run("realm", "new", "firm")
        invite = hub.run("realm", "invite", "--uses", "2").stdout
        ann.run("realm", "join", stdin=invite)
        seen_at = exchange(patterns.PATTERNS, hub, ann, "nginx")
        assert re.fullmatch(r"/ip4/192\.0\.0\.65/tcp/\d+/ws", seen_at), "the hub sees the proxy's address, not nginx's"
        bob.run("realm", "join", stdin=invite)
        assert exchange([patterns.requests, patterns.streams], ann, bob, "relay").endswith("/p2p-circuit")
        shown = ann.run("config", "show").stdout + ann.log() + bob.log()
        assert "ann:***@10.1.0.1" in shown and "hunter2" not in shown


def test_a_pair_with_only_ipv6_works_with_the_default_settings(lab, tmp_path) -> None:
    switch = lab.switch("net")
    hosts = [lab.host(name, [f"2001:db8::{number}/64"], switch) for number, name in enumerate(("ann", "bob"), 1)]
    with daemons_on(tmp_path, *hosts) as (ann, bob):
        for daemon in (ann, bob):
            daemon.start(listen=())
        for daemon in (ann, bob):
            daemon.wait_started()
        ann.run("realm", "new", "firm")
        invited = ann.run("realm", "invite")
        assert "over IPv6 only" in invited.stderr
        bob.run("realm", "join", stdin=invited.stdout)
        assert exchange([patterns.requests, patterns.topics], ann, bob, "ipv6").startswith("/ip6/2001:db8::2/")
