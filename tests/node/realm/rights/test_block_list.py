"""A blocked peer reaches a node neither directly nor through others."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from dep2p import Dep2pError, Node, PeerNotFoundError, Realm, StoreError
from dep2p.testing import open_nodes
from tests.node.realm.rights.certificates import bodies


async def test_a_block_holds_at_once_also_through_others_and_ends(autojump_clock: MockClock) -> None:
    async with open_nodes(3) as (ann, bob, mallory), ann.subscribe("news") as here, bob.subscribe("news") as there:
        await trio.sleep(5)
        await ann.blocks.add(mallory.peer_id)
        assert not ann.host.connections(mallory.peer_id)
        await mallory.publish("news", b"spam")
        assert (await bodies(here), await bodies(there)) == ([], [b"spam"])
        assert [await ann.blocks.remove(mallory.peer_id) for _ in range(2)] == [True, False]
        await mallory.publish("news", b"sorry")
        assert await bodies(here) == [b"sorry"]
        assert (await mallory.connect(ann.peer_id)).realms
        with pytest.raises(ValueError, match="itself"):
            await ann.blocks.add(ann.peer_id)


@pytest.mark.real
async def test_a_block_outlives_a_restart_and_a_damaged_file_stops_the_start(tmp_path: Path) -> None:
    realm = Realm.generate("team")
    async with Node.open(realm) as mallory:
        async with Node.open(realm, data_dir=tmp_path) as ann:
            await mallory.connect(ann.listen_addrs()[0])
            await ann.blocks.add(mallory.peer_id, reason="floods")
            assert not ann.host.connections(mallory.peer_id)
        async with Node.open(realm, data_dir=tmp_path) as ann:
            assert [each.reason for each in ann.blocks.listing()] == ["floods"]
            with pytest.raises(PeerNotFoundError, match="peer unblock"):
                await ann.connect(mallory.listen_addrs()[0])
            with pytest.raises(Dep2pError):
                await mallory.membership().connect(ann.peer_id, ann.listen_addrs())
            assert ann.counters()["host_inbound_refused_blocked"]
    await trio.Path(tmp_path / "blocked.json").write_text('[{"peer": 1}]')
    with pytest.raises(StoreError, match=r"blocked\.json"):
        async with Node.open(realm, data_dir=tmp_path):
            pass
