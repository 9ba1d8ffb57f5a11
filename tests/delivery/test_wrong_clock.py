"""A clock that was wrong, and has been corrected, expires no message that is accepted afterwards."""

import pytest
import trio

from bench.harness.virtual_time import run_in_folder
from dep2p import Realm
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks
from tests.delivery.test_restore import Machine, accept


@pytest.mark.parametrize("wrong_by_s", [-86_400, 86_400])
def test_a_message_survives_a_restart_soon_after_the_correction(wrong_by_s):
    clocks = VirtualClocks()

    async def received(root):
        network, realm = MemoryNetwork(), Realm.generate("team")
        ann, bob = Machine(network, realm, root / "ann"), Machine(network, realm, root / "bob")
        clocks.offsets_s[None] = wrong_by_s
        async with ann.running() as sender:
            await trio.sleep(3)
            clocks.offsets_s.clear()
            await accept(sender, bob, b"new")
        async with bob.running() as receiver, ann.running(receiver):
            await trio.sleep(10)
        return bob.got

    assert run_in_folder(received, 0, clocks) == [b"new"]
