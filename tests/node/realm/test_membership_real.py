"""Memberships over real hosts: what only a real transport can show."""

import pytest
import trio

from dep2p.base.limits import Limits
from dep2p.errors import NotMemberError
from dep2p.host.connections.connection import PeerConnection
from dep2p.host.host import LibP2PHost
from dep2p.host.interface import ByteStream, Connection
from dep2p.identity import Identity
from dep2p.node.realm.handshake_responder import FEATURES
from dep2p.node.realm.membership import Membership
from dep2p.protocols.realm.handshake import AUTH_PROTOCOL
from tests.node.realm.membership_real_setup import LISTEN, memberships, until_all_up
from tests.node.realm.realm_nodes import OTHER, TEAM

pytestmark = pytest.mark.real


async def test_members_on_real_hosts_verify_and_learn_of_each_other() -> None:
    async with memberships(3) as (made, hosts):
        for membership in made[1:]:
            connection = await membership.connect(hosts[0].peer_id, hosts[0].listen_addrs())
            assert membership.is_verified(connection) and membership.features(connection) == {*FEATURES}
        await until_all_up(made, 2)


async def test_leaving_over_real_hosts_is_seen_by_all() -> None:
    async with memberships(3) as (made, hosts):
        for membership in made[1:]:
            await membership.connect(hosts[0].peer_id, hosts[0].listen_addrs())
        await until_all_up(made, 2)
        with trio.fail_after(5):
            await made[0].leave()
        for membership in made[1:]:
            member = membership.member(hosts[0].peer_id)
            assert member is not None and member.state == "left"
            assert membership.verified_connection(hosts[0].peer_id) is None


async def test_an_unknown_peer_on_real_hosts_is_not_admitted() -> None:
    async with memberships(1) as (made, hosts):
        identity = Identity.generate()
        async with LibP2PHost.open(identity, listen=LISTEN) as host, trio.open_nursery() as nursery:
            stranger = Membership(OTHER, host, identity, Limits())
            await nursery.start(stranger.run)
            with pytest.raises(NotMemberError):
                await stranger.connect(hosts[0].peer_id, hosts[0].listen_addrs())
            assert made[0].members() == stranger.members() == []
            nursery.cancel_scope.cancel()


async def test_verified_connections_are_protected_until_they_are_so_no_more() -> None:
    """Protection means that the host must not end them to make room for strangers."""
    async with memberships(2) as (made, hosts):
        connection = await made[0].connect(hosts[1].peer_id, hosts[1].listen_addrs())
        await until_all_up(made, 1)
        (inbound,) = hosts[1].connections(hosts[0].peer_id)
        assert isinstance(connection, PeerConnection) and isinstance(inbound, PeerConnection)
        assert list(connection.protected_by) == list(inbound.protected_by) == [TEAM.realm_id]
        with trio.fail_after(5):
            await made[0].leave()
        assert connection.protected_by == inbound.protected_by == {}


@pytest.mark.parametrize("way", ["close", "abort", "reset"])
async def test_a_connection_that_ends_in_the_handshake_gives_way_to_the_next_one(way: str) -> None:
    """As when both sides dial at the same time, and one of the two connections is ended."""
    async with memberships(2) as (made, hosts):
        ended: list[Connection] = []

        async def end(stream: ByteStream) -> None:
            hosts[1].set_stream_handler(AUTH_PROTOCOL, usual)
            ended.append(stream.connection)
            await stream.read()
            match way:
                case "close":
                    await stream.connection.close()
                case "abort":
                    (inbound,) = hosts[1].connections(hosts[0].peer_id)
                    assert isinstance(inbound, PeerConnection)
                    inbound.abort("it is surplus")
                case _:
                    stream.reset()

        usual = hosts[1]._swarm.handlers[AUTH_PROTOCOL]  # pyright: ignore[reportPrivateUsage]
        hosts[1].set_stream_handler(AUTH_PROTOCOL, end)
        connection = await made[0].connect(hosts[1].peer_id, hosts[1].listen_addrs())
        assert made[0].is_verified(connection) and len(ended) == 1
        assert len(hosts[0].connections(hosts[1].peer_id)) == 1
