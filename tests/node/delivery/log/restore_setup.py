"""What `test_restore.py` shares with other tests."""

import shutil
from contextlib import asynccontextmanager

import trio

from dep2p import Node
from dep2p.base.limits import Limits


class Machine:
    """One identity with a data directory, and the bodies that its handler took."""

    def __init__(self, network, realm, folder):
        self.network, self.realm, self.folder = network, realm, folder
        self.identity = network.host().identity
        self.got = []

    @asynccontextmanager
    async def running(self, other=None):
        host = self.network.host(self.identity)
        limits = Limits(drain_timeout_s=0.05)
        async with Node.open(
            self.realm, host=host, identity=self.identity, data_dir=self.folder, limits=limits
        ) as node:
            node.on_notify("news")(self.take)
            if other is not None:
                await node.connect(other.listen_addrs()[0])
            with trio.fail_after(120):
                yield node

    async def take(self, notification):
        self.got.append(notification.body)

    def back_up(self):
        shutil.copytree(self.folder, self.folder.with_suffix(".backup"))

    def restore(self):
        shutil.rmtree(self.folder)
        shutil.copytree(self.folder.with_suffix(".backup"), self.folder)


async def accept(node, machine, *bodies, name="news"):
    return [await node.send(machine.identity.peer_id, name, body, reliable=True) for body in bodies]
