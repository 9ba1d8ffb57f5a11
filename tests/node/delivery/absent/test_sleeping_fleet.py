"""One reliable command reaches every leaf, also those that sleep when it is published."""

import pytest
import trio

from dep2p import Identity, InviteTerms, Limits, Node, Realm
from dep2p.testing import MemoryNetwork, run_seeded
from tests.outboxes import with_outbox


async def command_a_fleet(size, folder):
    network, admin, got = MemoryNetwork(latency_s=0.02), Identity.generate(), []
    limits = Limits(connections_max=2 * size + 512, members_per_realm_max=size + 512)

    def opened(realm, identity, **options):
        return Node.open(realm, host=network.host(identity), identity=identity, **with_outbox(options))

    async def device(identity, *naps):
        for nap in (*naps, None):
            async with opened(leaves, identity, outbox="memory") as node, node.subscribe("commands") as commands:
                if nap is not None:
                    await nap[0].wait()
                else:
                    async for command in commands:
                        got.append((identity.peer_id, command.body))
            await nap[1].wait()

    realm = Realm.governed("fleet", admin=admin.peer_id, authority=Identity.generate())
    async with opened(realm, admin, limits=limits, data_dir=folder) as hub, trio.open_nursery() as nursery:
        invite = Realm.from_invite(await hub.governance().invite(InviteTerms(uses=size, is_leaf=True)))
        leaves, sleep, wake = invite.realm.with_bootstrap(invite.addrs), trio.Event(), trio.Event()
        identities = [Identity.generate() for _ in range(size)]
        for number, identity in enumerate(identities):
            nursery.start_soon(device, identity, *[(sleep, wake)] * (number % 2))
        with trio.fail_after(600):
            while len(hub.pubsub().peers("commands")) < size:  # noqa: ASYNC110  (virtual time)
                await trio.sleep(1)
            sleep.set()
            await trio.sleep(30)
            published = await hub.publish_reliably("commands", b"update", ttl_s=86_400)
            await trio.sleep(10)
            assert len(published.acknowledged_by) == len(published.missing) == size // 2
            wake.set()
            await published.wait()
        assert sorted(got) == sorted((each.peer_id, b"update") for each in identities)
        nursery.cancel_scope.cancel()


@pytest.mark.timeout(1_500)
@pytest.mark.parametrize("size", [6, pytest.param(1_000, marks=pytest.mark.long)])
def test_a_command_reaches_leaves_of_which_half_are_asleep(tmp_path, size):
    run_seeded(command_a_fleet, size, tmp_path)
