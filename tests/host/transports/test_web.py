"""Secure WebSockets, proxies and DNS names, between real hosts on loopback. Names resolve only inside the test."""

import base64
import errno
import shutil
import socket
import ssl
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from dep2p.config.proxy import parse_proxy_url
from dep2p.daemon.http.certificate import make_certificate
from dep2p.errors import ListenError, PeerNotFoundError
from dep2p.host.addresses import parse_address
from dep2p.host.transports import registry
from dep2p.host.transports.web import WebOptions
from dep2p.host.transports.websocket import WebSocketStream
from tests.host.handshake_splits_setup import JOINED, wire_pair

NAME = "hub.example"
TCP, WSS, QUIC = "/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.1/tcp/0/tls/ws", "/ip4/127.0.0.1/udp/0/quic-v1"


class Names(trio.abc.HostnameResolver):
    """Every name is this machine, with an IPv6 address first at which nobody listens."""

    def __init__(self):
        self.asked = []

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):
        self.asked.append(host.decode())
        found = [
            (socket.AF_INET6, type, 0, "", ("::1", port, 0, 0)),
            (socket.AF_INET, type, 0, "", ("127.0.0.1", port)),
        ]
        return [each for each in found if family in (0, each[0])]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


@pytest.fixture
async def names():
    trio.socket.set_custom_hostname_resolver(resolver := Names())
    return resolver


def certificate(folder, name=NAME):
    folder.mkdir(exist_ok=True)
    make_certificate(folder / "cert.pem", folder / "key.pem", [name, "127.0.0.1"])
    return WebOptions(cert_file=folder / "cert.pem", key_file=folder / "key.pem")


def by_name(host, name=NAME):
    return [host.listen_addrs()[0].replace("/ip4/127.0.0.1", f"/dns/{name}")]


async def echoes(connection):
    stream, data, back = await connection.open_stream("/echo/1"), bytes(range(256)) * 800, b""
    await stream.write(data)
    while len(back) < len(data):
        back += await stream.read()
    return back == data


async def http_handshake(client):
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += await client.receive_some()
    if b"Proxy-Authorization: Basic " + base64.b64encode(b"ann:hunter2") + b"\r\n" not in head:
        await client.send_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        return None
    for part in (b"HTTP/1.0 200 OK\r\n", b"Via: test\r\n", b"\r\n"):
        await client.send_all(part)
        await trio.testing.wait_all_tasks_blocked()
    host, _, port = head.split()[1].decode().rpartition(":")
    return host, int(port)


async def socks_handshake(client):
    await client.receive_some()
    await client.send_all(b"\5\2")
    is_right = await client.receive_some() == b"\1\3ann\7hunter2"
    await client.send_all(b"\1\0" if is_right else b"\1\1")
    if not is_right:
        return None
    request = await client.receive_some()
    await client.send_all(b"\5\0\0\1" + bytes(6))
    return request[5:-2].decode(), int.from_bytes(request[-2:])


@asynccontextmanager
async def proxy_server(kind, files=None):
    """Yield a proxy's HOST:PORT and the hosts that it was asked for. It connects to loopback whatever the host is."""
    asked = []

    async def carry(source, sink, scope):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                await sink.send_all(data)
        scope.cancel()

    async def serve(client):
        if kind == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files.cert_file, files.key_file)
            client = trio.SSLStream(client, context, server_side=True, https_compatible=True)
        if kind == "silent":
            await trio.sleep_forever()
        if target := await (socks_handshake if kind == "socks5" else http_handshake)(client):
            asked.append(target[0])
            async with await trio.open_tcp_stream("127.0.0.1", target[1]) as server, trio.open_nursery() as both:
                both.start_soon(carry, client, server, both.cancel_scope)
                both.start_soon(carry, server, client, both.cancel_scope)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        yield f"127.0.0.1:{listener.socket.getsockname()[1]}", asked
        nursery.cancel_scope.cancel()


@pytest.mark.real
async def test_a_secure_websocket_needs_a_trusted_certificate_with_the_right_name(open_host, names, tmp_path) -> None:
    files = certificate(tmp_path)
    async with open_host(listen=[WSS], web=files) as hub:
        async with open_host() as guest:
            with pytest.raises(PeerNotFoundError, match=r"certificate of hub\.example was rejected.*wss_ca_file"):
                await guest.dial(hub.peer_id, by_name(hub))
        async with open_host(web=WebOptions(ca_file=files.cert_file)) as guest:
            with pytest.raises(PeerNotFoundError, match="Hostname mismatch"):
                await guest.dial(hub.peer_id, by_name(hub, "other.example"))
            assert await echoes(await guest.dial(hub.peer_id, by_name(hub)))
        assert "inbound_crashed" not in hub.counters()


@pytest.mark.real
async def test_a_renewed_certificate_is_served_without_a_restart(open_host, names, tmp_path) -> None:
    files, renewed = certificate(tmp_path / "live"), certificate(tmp_path / "renewed")
    old = shutil.copy(files.cert_file, tmp_path / "old.pem")
    async with open_host(listen=[WSS], web=files) as hub:
        shutil.copy(renewed.cert_file, files.cert_file)
        async with open_host(web=WebOptions(ca_file=old)) as guest:  # the key does not fit yet
            assert await echoes(await guest.dial(hub.peer_id, by_name(hub)))
        shutil.copy(renewed.key_file, files.key_file)
        async with open_host(web=WebOptions(ca_file=renewed.cert_file)) as guest:
            assert await echoes(await guest.dial(hub.peer_id, by_name(hub)))


@pytest.mark.real
async def test_unusable_certificate_files_stop_the_start(open_host, tmp_path) -> None:
    for web, error, why in [
        (WebOptions(), ListenError, "set node.wss_cert_file"),
        (WebOptions(cert_file=tmp_path / "absent", key_file=tmp_path), ListenError, "absent is missing"),
        (WebOptions(ca_file=tmp_path), ValueError, "wss_ca_file: .* not a regular file"),
    ]:
        with pytest.raises(error, match=why):
            async with open_host(listen=[WSS], web=web):
                pass


@pytest.mark.real
@pytest.mark.parametrize("listen", [TCP, WSS])
@pytest.mark.parametrize("kind", ["http", "https", "socks5"])
async def test_a_dial_goes_through_the_proxy_which_resolves_the_name(open_host, names, tmp_path, kind, listen) -> None:
    files = certificate(tmp_path)
    async with proxy_server(kind, files) as (place, asked), open_host(listen=[listen], web=files) as hub:
        web = WebOptions(proxy=parse_proxy_url(f"{kind}://ann:hunter2@{place}"), ca_file=files.cert_file)
        async with open_host(web=web) as guest:
            assert await echoes(await guest.dial(hub.peer_id, by_name(hub)))
        assert (asked, names.asked) == ([NAME], [])


@pytest.mark.real
@pytest.mark.parametrize(("kind", "why"), [("http", "status 407"), ("socks5", "authentication failure")])
async def test_a_refused_login_is_reported_without_the_password(open_host, names, caplog, kind, why) -> None:
    caplog.set_level("DEBUG", "dep2p")
    async with proxy_server(kind) as (place, _), open_host() as hub:
        async with open_host(web=WebOptions(proxy=parse_proxy_url(f"{kind}://ann:s3cret@{place}"))) as guest:
            with pytest.raises(PeerNotFoundError, match=f"through the proxy {kind}://{place}: .*{why}") as caught:
                await guest.dial(hub.peer_id, by_name(hub))
            assert "s3cret" not in f"{caught.value} {caplog.text}"
            with pytest.raises(PeerNotFoundError, match="forbids direct dials"):
                await guest.dial(hub.peer_id, [f"/dns/{NAME}/udp/1/quic-v1"])
            assert names.asked == []
            assert await echoes(await guest.dial(hub.peer_id, hub.listen_addrs()))  # loopback needs no proxy


@pytest.mark.real
@pytest.mark.parametrize("kind", ["http", "silent"])
async def test_the_fallback_dials_directly_past_a_proxy_that_refuses_or_hangs(
    open_host, names, kind, monkeypatch
) -> None:
    monkeypatch.setattr(registry, "SECOND_ROUTE_S", 0.2)
    async with proxy_server(kind) as (place, _), open_host() as hub:
        async with open_host(web=WebOptions(proxy=parse_proxy_url(place), proxy_fallback=True)) as guest:
            assert await echoes(await guest.dial(hub.peer_id, by_name(hub)))


@pytest.mark.real
async def test_quic_tries_each_address_of_a_name(open_host, names) -> None:
    async with open_host(listen=[QUIC]) as hub, open_host() as guest:
        assert await echoes(await guest.dial(hub.peer_id, by_name(hub)))


@pytest.mark.real
async def test_a_machine_without_ipv6_skips_the_ipv6_wildcard(open_host, monkeypatch) -> None:
    real = socket.socket.__init__

    def without_ipv6(self, family=-1, *arguments, **options):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        real(self, family, *arguments, **options)

    monkeypatch.setattr(socket.socket, "__init__", without_ipv6)
    async with open_host(listen=[TCP, "/ip6/::/tcp/0"]) as host:
        assert [parse_address(addr).host for addr in host.listen_addrs()] == ["127.0.0.1"]
    with pytest.raises(ListenError, match="no IPv6"):
        async with open_host(listen=["/ip6/::/tcp/0"]):
            pass


@pytest.mark.parametrize(
    ("source", "header", "client"),
    [
        ("127.0.0.1", "10.0.0.1, 198.51.100.7", "/ip4/198.51.100.7/tcp/5/ws"),
        ("::1", "2001:db8::7", "/ip6/2001:db8::7/tcp/5/ws"),
        ("127.0.0.1", "unknown\xff", None),
        ("192.168.1.9", "127.0.0.1", None),
    ],
)
async def test_only_a_reverse_proxy_on_this_machine_can_name_the_client(source, header, client) -> None:
    sender, server = wire_pair(JOINED)
    server.get_remote_address = lambda: (source, 5)
    await sender.write(
        b"GET / HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
        b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nX-Forwarded-For: %b\r\n\r\n" % header.encode("latin-1")
    )
    assert (await WebSocketStream.accept(server)).forwarded_addr == client
