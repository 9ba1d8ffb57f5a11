"""The TXT records of mDNS, as the specification, other implementations and 0.2.0 write and read them."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from zeroconf import DNSCache, DNSText

from dep2p.host.discovery import mdns
from dep2p.host.interface import NetworkChanged
from dep2p.identity import Identity

PEER = Identity.generate().peer_id
QUIC, TCP, WS, OTHER = (
    f"{addr}/p2p/{PEER}"
    for addr in (
        "/ip4/192.168.7.10/udp/1/quic-v1",
        "/ip4/192.168.7.10/tcp/1",
        "/ip4/192.168.7.10/tcp/2/ws",
        "/ip4/192.168.8.10/tcp/1",
    )
)
NAME = f"other.{mdns.SERVICE}"


def record(*texts):
    return b"".join(bytes([len(text)]) + text.encode() for text in texts)


def test_each_address_is_a_dnsaddr():
    relayed = f"/ip4/192.0.2.1/tcp/1/p2p/{Identity.generate().peer_id}/p2p-circuit/p2p/{PEER}"
    info = mdns._service_info("own", mdns.announced_addrs([QUIC, TCP, WS, OTHER, relayed]))
    assert info.text == record(*(f"dnsaddr={addr}" for addr in (TCP, OTHER, QUIC, WS)))


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([(record(f"dnsaddr={TCP}", f"dnsaddr={QUIC}"), 120)], id="repeated"),
        pytest.param([(record(f"dnsaddr={TCP}"), 120), (record(f"dnsaddr={QUIC}"), 120)], id="a record each"),
        pytest.param(
            [(record("", "x=1", "dnsaddr", f"DNSADDR={TCP}", f"dnsaddr={QUIC}") + b"\x7fdnsaddr=/", 120)],
            id="among junk",
        ),
        pytest.param([(record(f"dnsaddr={WS}"), 1), (record(f"dnsaddr={TCP}", f"dnsaddr={QUIC}"), 120)], id="replaced"),
    ],
)
def test_all_addresses_of_a_service_are_read(records):
    cache = DNSCache()
    cache.async_add_records([DNSText(NAME, 16, 1, ttl, text) for text, ttl in records])
    assert mdns._cached_addrs(SimpleNamespace(cache=cache), NAME) == [TCP, QUIC]


async def test_a_change_of_the_network_gets_new_sockets_and_announces_the_new_address(autojump_clock, monkeypatch):
    made, host = [], Mock(listen_addrs=lambda: [TCP])
    monkeypatch.setattr(mdns, "Zeroconf", lambda: made.append(Mock()) or made[-1])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mdns.MdnsDiscovery().run, host, Mock())
        await trio.sleep(1)
        host.listen_addrs = lambda: [OTHER]
        for what in ("an address has gone", "an address has come"):
            host.subscribe.call_args.args[0](NetworkChanged(what))
        await trio.sleep(2)
        assert [each.close.called for each in made] == [True, False]
        assert OTHER.encode() in made[1].register_service.call_args.args[0].text
        nursery.cancel_scope.cancel()
