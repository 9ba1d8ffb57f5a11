"""What `test_log.py` shares with other tests."""

from contextlib import asynccontextmanager
from unittest.mock import patch

import trio

from dep2p import Identity, InviteTerms, Lagged, Limits, Node, Realm
from dep2p.gossipsub.headers import NO_HEADERS
from dep2p.node.delivery.types import TopicDraft
from dep2p.testing import MemoryNetwork, run_seeded
from dep2p.topic_types import Acknowledgement
from tests.outboxes import with_outbox

WEEK_S = 7 * 86_400


class Fleet:
    """A hub, and named members that keep their identities and data directories."""

    def __init__(self, folder):
        self.folder, self.network = folder, MemoryNetwork(latency_s=0.01)
        self.identities = {"hub": Identity.generate()}
        self.realm = Realm.governed("fleet", admin=self.identities["hub"].peer_id, authority=Identity.generate())
        self.invites = {}

    @asynccontextmanager
    async def running(self, name, *, is_leaf=False, pubsub_params=None, **limits):
        identity = self.identities.setdefault(name, Identity.generate())
        if name != "hub" and name not in self.invites:
            invite = Realm.from_invite(await self.hub.governance().invite(InviteTerms(is_leaf=is_leaf)))
            self.invites[name] = invite.realm.with_bootstrap(invite.addrs)
        options = {"host": self.network.host(identity), "identity": identity, "data_dir": self.folder / name}
        options["pubsub_params"] = pubsub_params
        async with Node.open(
            self.invites.get(name, self.realm), limits=Limits(**limits), **with_outbox(options)
        ) as node:
            await trio.sleep(5)
            yield node

    async def leave_subscribed(self, name, pattern, *, is_leaf=False):
        async with self.running(name, is_leaf=is_leaf) as node, node.subscribe(pattern):
            await trio.sleep(5)
        await trio.sleep(30)

    async def cut(self, *nodes):
        for other in nodes[1:]:
            self.network.partition(nodes[0].peer_id, other.peer_id)
        await trio.sleep(60)


def in_a_fleet(test):
    def run(tmp_path):
        async def main():
            fleet = Fleet(tmp_path)
            async with fleet.running("hub") as fleet.hub:
                with trio.fail_after(7_200):
                    await test(fleet)

        run_seeded(main, seed=1)

    return run


async def read(subscription, quiet_s=60):
    found = []
    with trio.move_on_after(quiet_s) as scope:
        async for each in subscription:
            found.append(each if isinstance(each, Lagged) else each.body)
            scope.deadline = trio.current_time() + quiet_s
    return found


def without_holder(node):
    """What the node publishes meanwhile takes only its lane's own link, as in a realm of two."""
    return patch.object(node.delivery().log.uploads, "run_for", return_value=b"")


async def publish_as_batch(node, bodies):
    """Publish on topics under ``a``, as a daemon does with the calls that a client makes at once."""
    drafts = [TopicDraft(f"a.{index % 3}", body, NO_HEADERS) for index, body in enumerate(bodies)]
    appended = node.delivery().topics.append_ready(drafts, Acknowledgement(None, "all", WEEK_S), None)
    assert sum(each.entry.items for each in appended) == len(bodies)
    for each in appended:
        await each.entry.stored()


def numbers(count):
    return [b"%d" % each for each in range(count)]


def no_room_for_losses():
    return patch("dep2p.storage.losses.replace_private_file", side_effect=OSError("No space left on device"))
