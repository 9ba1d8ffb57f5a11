"""A node that joins by the invite file of its configuration."""

import pytest
import trio

from dep2p import Identity, Realm
from dep2p.config.loader import load_config
from dep2p.daemon.api import enrolment
from dep2p.daemon.api.metrics.collector import render
from dep2p.daemon.controlled_node import open_controlled_node
from dep2p.errors import ConfigError
from dep2p.node.node import Node
from dep2p.protocols.realm.ledger.terms import InviteTerms
from dep2p.testing import MemoryNetwork
from tests.node.realm.conftest import disk_takes_virtual_time  # noqa: F401
from tests.node.realm.realm_nodes import until

pytestmark = pytest.mark.usefixtures("disk_takes_virtual_time")
METRIC = b'dep2p_realm_certificate_expiry_timestamp_seconds{realm="fleet"} '


def device(network, tmp_path, identity, name="auto"):
    flags = {"node.data_dir": str(tmp_path), "node.invite_file": str(tmp_path / "invite"), "node.member_name": name}
    config = load_config(flags=flags, environ={"XDG_CONFIG_HOME": str(tmp_path)})
    return open_controlled_node(config, host=network.host(identity), identity=identity)


def expiry_s(control):
    return float(render(control).partition(METRIC)[2].split()[0])


async def test_a_device_waits_for_a_usable_invite_file_and_needs_none_afterwards(autojump_clock, tmp_path, monkeypatch):
    monkeypatch.setattr(enrolment.socket, "gethostname", lambda: "Sensor_7.lan")
    network, own, other, file = MemoryNetwork(), Identity.generate(), Identity.generate(), tmp_path / "invite"
    realm = Realm.governed("fleet", admin=own.peer_id, authority=Identity.generate())
    async with Node.open(realm, host=network.host(own), identity=own) as admin:
        governance = admin.governance()
        expired = await governance.invite(InviteTerms())
        await governance.withdraw(governance.ledger().invites[0].id)
        async with device(network, tmp_path, other) as control:
            assert "cannot read" in control.problems[0]
            file.write_text(expired[:-9])
            await until(lambda: len(control.problems) == 1 and "cannot join" in control.problems[0])
            file.write_text(expired)
            await until(lambda: any(each.is_refused for each in control.node.realms()))
            assert not control.problems and expiry_s(control) == 0
            file.write_bytes(f"\ufeff{await governance.invite()}\r\n".encode())
            await until(lambda: control.node.realms()[0].members_up == 1)
            assert governance.resolve("sensor-7") == other.peer_id
            assert expiry_s(control) == pytest.approx(governance.ledger().members[1].not_after_s, abs=1)
        file.unlink()
        async with device(network, tmp_path, other) as control:
            await until(lambda: control.node.realms()[0].members_up == 1)
            assert not control.problems


async def test_the_name_is_a_field_in_a_realm_without_a_ledger(autojump_clock, tmp_path):
    network, own = MemoryNetwork(), Identity.generate()
    async with Node.open(Realm.generate("fleet"), host=network.host(own), identity=own) as first:
        await trio.Path(tmp_path / "invite").write_text(first.realm().invite(first.listen_addrs()))
        async with device(network, tmp_path, Identity.generate(), "kiosk") as control:
            await until(lambda: [each.fields for each in first.members()] == [{"name": "kiosk"}])
            assert expiry_s(control) == float("inf")


def test_a_malformed_name_is_refused_with_the_configuration(tmp_path):
    with pytest.raises(ConfigError, match="not a valid member name"):
        device(MemoryNetwork(), tmp_path, Identity.generate(), "Sensor 7")
