"""Two people behind home routers find a direct path where their routers allow one, and stay on the relay elsewhere."""

from contextlib import suppress

import pytest
import trio

from bench.network.daemons import WAIT_S, wait_for
from bench.network.translation import Kind
from bench.reach.members import LabMember, all_answer, found_realm, open_members
from bench.reach.recovery import measure_fault
from dep2p import Dep2pError

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(240),
    pytest.mark.usefixtures("lab"),
]


async def wait_direct(one: LabMember, other: LabMember) -> None:
    with trio.fail_after(2 * WAIT_S):
        while not await one.is_direct(other):  # noqa: ASYNC110 - it is another process
            await trio.sleep(0.1)


@pytest.mark.long_except("cone-cone-quic")
@pytest.mark.parametrize("transport", ["tcp", "quic"])
@pytest.mark.parametrize(
    "kinds", [("cone", "cone"), ("strict", "strict"), ("restricted", "restricted", "symmetric")], ids="-".join
)
async def test_homes_find_a_direct_path(transport: str, kinds: tuple[Kind, ...]) -> None:
    async with open_members(["none", *kinds], transport) as (_, members):
        await found_realm(members)
        for other in members[2:]:
            await wait_direct(members[1], other)
        await all_answer(members)


@pytest.mark.long
async def test_two_homes_that_speak_both_find_a_direct_path_over_tcp() -> None:
    async with open_members(["none", "strict", "strict"], "tcp", "quic") as (_, members):
        for member in members:
            member.site.uplink.weather.delay_s = 0.0  # far away, the shorter handshake of QUIC may win
        await found_realm(members)
        _, ann, bob = members
        await wait_direct(ann, bob)
        (peer,) = [each for each in await ann.client.peers() if each.peer == bob.peer]
        assert all("/tcp/" in one.addr for one in peer.connections)


@pytest.mark.parametrize("transport", ["tcp", "quic"])
@pytest.mark.long
async def test_a_home_behind_a_symmetric_router_stays_on_the_relay(transport: str) -> None:
    async with open_members(["none", "strict", "symmetric"], transport) as (_, members):
        await found_realm(members)
        _, ann, bob = members
        await trio.to_thread.run_sync(
            wait_for, "a failed search", lambda: "no direct path" in ann.daemon.log() + bob.daemon.log()
        )
        await all_answer(members)
        assert not await ann.is_direct(bob)


@pytest.mark.long
async def test_the_second_relay_takes_over_when_the_first_is_killed_and_nothing_is_lost() -> None:
    counts = (await measure_fault("relay-killed", "tcp", pace=0.0)).counts
    for kind in ("reliable", "queued", "pushed"):
        assert counts[kind] > 0 and counts[f"{kind}_lost"] == 0


@pytest.mark.long
async def test_a_home_finds_a_killed_quic_member_by_its_closed_port() -> None:
    """Its router passes the ICMP error on, and the member's kernel sends one a second."""
    async with open_members(["none", "strict"], "quic") as (_, members):
        await found_realm(members)
        public, home = members
        await public.kill()
        with trio.fail_after(WAIT_S):
            while "peer disconnected" not in home.daemon.log():
                with suppress(Dep2pError):
                    await home.client.request(public.peer, "hello", b"", timeout_s=0.05)
        assert "port is closed" in home.daemon.log()
