"""A node from a backup or from copied files: beside its original, and among members that have moved on."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import ConfigError, Identity, InviteTerms, Limits, Node, Realm
from dep2p.config.node_record import read_record, update_record
from dep2p.host.interface import ListenAddrsChanged
from dep2p.storage.losses import LossRecord
from dep2p.testing import MemoryNetwork
from tests.node.realm.realm_nodes import TEAM, until
from tests.simulation.backups import backup_of, restore


def real_node(folder, listen="/ip4/127.0.0.1/tcp/0", **options):
    return Node.open(TEAM, data_dir=folder, listen=[listen], port_mapping="off", **options)


@pytest.mark.real
@pytest.mark.parametrize("is_recorded", [True, False])
async def test_a_copy_starts_only_when_no_node_proves_its_key(tmp_path, is_recorded):
    async with real_node(tmp_path / "one"):
        pass
    backup, copy = backup_of(tmp_path / "one"), tmp_path / "copy"
    async with real_node(tmp_path / "one") as original:
        addr = original.host.listen_addrs()[0].partition("/p2p/")[0]
        restore(backup, copy)
        if not is_recorded:
            update_record(copy, addrs=())
        for _ in range(2):
            with pytest.raises(ConfigError, match="its original still runs") as refused:
                async with real_node(copy, advertise=[] if is_recorded else [addr]):
                    pass
            assert refused.value.code == "D3010"
    async with real_node(copy, advertise=[] if is_recorded else [addr]):  # a drill, while the original is out of reach
        pass
    async with real_node(tmp_path / "one", addr):
        with pytest.raises(ConfigError, match="its original still runs"):
            async with real_node(copy):
                pass
    async with real_node(tmp_path / "stranger", addr) as member, real_node(copy) as moved:
        assert moved.peer_id == original.peer_id
        await moved.connect(member.listen_addrs()[0])
        await until(lambda: not read_record(copy).original_addrs)
    async with real_node(tmp_path / "one", addr), real_node(copy, advertise=[addr]):
        assert not read_record(copy).restored, "an ordinary restart asks nobody"


async def test_the_record_follows_the_addresses(autojump_clock, tmp_path, monkeypatch):
    host = MemoryNetwork().host()
    async with Node.open(TEAM, data_dir=tmp_path, identity=host.identity, host=host):
        assert read_record(tmp_path).addrs == (host.addr,)
        later = f"/ip4/192.0.2.7/tcp/4001/p2p/{host.peer_id}"
        monkeypatch.setattr(host, "listen_addrs", lambda: [later])
        host._emit(ListenAddrsChanged())
        await until(lambda: read_record(tmp_path).addrs == (later,))


class Site:
    """A governed realm whose only admin is "hub". Nodes never stop waiting for witnesses."""

    def __init__(self, folder):
        self.folder, self.network = folder, MemoryNetwork()
        self.realms = {"hub": Realm.governed("team", admin=self.key("hub").peer_id, authority=Identity.generate())}

    def key(self, name):
        return Identity.load_or_create(self.folder / name / "node.key")

    @asynccontextmanager
    async def node(self, name, hub=None, **options):
        if name not in self.realms:
            self.realms[name] = Realm.from_invite(await hub.governance().invite(InviteTerms())).realm
        realm = self.realms[name] if hub is None else self.realms[name].with_bootstrap([hub.host.addr])
        host, limits = self.network.host(self.key(name)), Limits(realm_witnesses_timeout_s=1e9)
        async with Node.open(realm, data_dir=self.folder / name, host=host, limits=limits, **options) as node:
            await trio.sleep(20)
            yield node
        host.kill()

    async def backup_with(self, *members, **options):
        async with self.node("hub") as hub:
            for name in members:
                async with self.node(name, hub, **options):
                    assert hub.realms()[0].members_up == 1
        return backup_of(self.folder / "hub")


def problems(node):
    return "; ".join(node.realms()[0].problems)


@pytest.mark.parametrize("remedy", ["start", "remove"])
async def test_a_restored_only_admin_waits_across_restarts_and_only_once(autojump_clock, tmp_path, remedy):
    site = Site(tmp_path)
    restore(await site.backup_with("desk", "laptop"), tmp_path / "hub")
    async with site.node("hub"):
        pass
    async with site.node("hub") as hub, site.node("laptop", hub):
        assert hub.realms()[0].members_up == 0 and "restored from a backup" in problems(hub)
        if remedy == "remove":
            await hub.governance().remove(site.key("desk").peer_id)
        else:
            async with site.node("desk", hub):
                pass
        await until(lambda: hub.realms()[0].members_up == 1 and "on hold" not in problems(hub))
    async with site.node("hub") as hub, site.node("laptop", hub):
        assert hub.realms()[0].members_up == 1 and not hub.losses.unacknowledged


async def test_a_restored_hub_stores_the_loss_that_a_leaf_proves(autojump_clock, tmp_path):
    site = Site(tmp_path)
    backup = await site.backup_with("honest", "stolen", leaf=True)
    async with site.node("hub") as hub, site.node("honest", hub, leaf=True):
        await hub.governance().remove(site.key("stolen").peer_id)
        await trio.sleep(5)
    restore(backup, tmp_path / "hub")
    async with site.node("hub") as hub, site.node("honest", hub, leaf=True):
        (loss,) = LossRecord(tmp_path / "hub").unacknowledged
        assert "dep2p realm remove" in loss.text and not hub.governance().ledger().removals
