"""Errors of a first program say what to write instead."""

import math

import pytest

from dep2p import PeerNotFoundError, Realm
from dep2p.testing import MemoryNetwork
from tests.node.pubsub.members import OPENINGS


@pytest.fixture(params=OPENINGS)
def opened(request):
    host = MemoryNetwork().host()
    return lambda: OPENINGS[request.param](Realm.generate("team"), host=host, identity=host.identity)


async def test_an_unknown_name_for_a_peer_says_that_members_can_have_names(autojump_clock, opened):
    async with opened() as node:
        with pytest.raises(PeerNotFoundError, match=r"nobody.*Members can also have names.*realm admit"):
            await node.request("nobody", "greet", b"")
        with pytest.raises(PeerNotFoundError) as cut_id:
            await node.request("12D3KooWD3ecki", "greet", b"")
    assert "names" not in str(cut_id.value)


@pytest.mark.parametrize("ttl_s", [math.inf, 31 * 86_400])
async def test_a_time_to_live_that_is_too_long_says_30_days(autojump_clock, opened, ttl_s):
    async with opened() as node:
        with pytest.raises(ValueError, match=r"ttl_s.*2592000 seconds \(30 days\)"):
            await node.publish_reliably("news", b"", ttl_s=ttl_s)


async def test_a_wrong_keyword_of_publish_lists_all_its_options(autojump_clock, opened):
    async with opened() as node:
        with pytest.raises(TypeError, match="options are wait, on_no_peers, headers, realm, public, retain, expiry_s"):
            await node.publish("news", b"", timeout=3)
