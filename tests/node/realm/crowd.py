"""Whole nodes in virtual time, in a realm that remembers many members which do not run."""

from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import repeat

import trio

from dep2p import Identity, Limits, Node, Realm
from dep2p.base.seams import time
from dep2p.config.loader import load_config
from dep2p.daemon.controlled_node import open_controlled_node
from dep2p.node.realm.handshake_responder import FEATURES
from dep2p.node.realm.records_file import StoredRecord, load_records, save_records
from dep2p.protocols.addresses.dialable import AddressScope
from dep2p.protocols.delivery.readers.rows import ReaderRow, ReaderTable
from dep2p.protocols.delivery.readers.wire import TableNews
from dep2p.protocols.realm.ledger.entries import MemberGrant
from dep2p.protocols.realm.member_record import LIFE_MS, MemberRecord, seal_record
from dep2p.protocols.rights.roles import Role
from dep2p.testing import MemoryNetwork
from dep2p.types import peer_id_bytes
from tests.outboxes import with_outbox

ENDED_RUN, DEVICE, SERVER = ("transient",), ("leaf",), ()
"""The marks in the records of three kinds of member."""


class Crowd:
    def __init__(self, root, realm=None, **limits):
        self.root, self.realm = root, realm or Realm.generate("team")
        self.network, self.limits = MemoryNetwork(), Limits(**limits)
        self.identities = {}

    def peer(self, name):
        return self.identity(name).peer_id

    def identity(self, name):
        if name not in self.identities:
            self.identities[name] = Identity.generate()
        return self.identities[name]

    def open(self, name, hub=None, **options):
        """Open a member with a data directory. Only a node without a ``hub`` can be dialed."""
        host = self.network.host(self.identity(name))
        if hub is not None:
            host.listen_addrs, options["bootstrap"] = list, self.network.find(hub.peer_id).listen_addrs()
        options.setdefault("limits", self.limits)
        return Node.open(self.realm, host=host, identity=host.identity, data_dir=self.root / name, **options)

    @asynccontextmanager
    async def daemon(self, name):
        """Open a member with the parts that a daemon adds to its node."""
        host, config = (
            self.network.host(self.identity(name)),
            load_config(flags={"node.data_dir": str(self.root / name)}),
        )
        async with open_controlled_node(config, [self.realm], host=host, identity=host.identity) as control:
            yield control.node

    async def govern(self, admin, members):
        """Make it a realm with a ledger that lists ``members``."""

        def certify(signer):
            for number, each in enumerate(members):
                grant = MemberGrant(f"device-{number}", Role.MEMBER, Role.MEMBER.rights)
                signer._sign(signer._certificate(each.peer_id, grant))

        self.realm = Realm.governed("team", admin=self.peer(admin), authority=Identity.generate())
        async with self.open(admin) as node:
            await node.membership().admission.sign(certify)
        node.host.kill()

    @asynccontextmanager
    async def short_run(self, hub, **options):
        """Open a member as a program does that embeds a node with the defaults: its identity ends with it."""
        host = self.network.host()
        options |= {"bootstrap": self.network.find(hub.peer_id).listen_addrs(), "limits": self.limits}
        try:
            async with Node.open(host=host, identity=host.identity, **with_outbox(options)) as node:
                node._is_transient = True  # a node without an identity cannot be given a host
                await node.join_realm(self.realm)
                yield node
        finally:
            host.kill()

    async def start(self, nursery, name, hub, program, **options):
        """Run ``program(node, task_status=…)`` on a member, and return a function that cuts its power."""

        async def run(task_status):
            with trio.CancelScope() as scope:
                async with self.open(name, hub, **options) as node, trio.open_nursery() as own:
                    await own.start(program, node)
                    task_status.started((node, scope))
                    await trio.sleep_forever()
            ended.set()

        async def switch_off():
            node.host.kill()
            scope.cancel()
            await ended.wait()

        ended = trio.Event()
        node, scope = await nursery.start(run)
        return switch_off

    def records_path(self, name):
        return self.root / name / "members" / f"{self.realm.realm_id}.cbor"

    def store(self, name, members, marks):
        """Add the records of ``members`` to a data directory, as if its node had met them."""
        now_ms, path = int(time.time() * 1_000), self.records_path(name)
        features = tuple(sorted((*FEATURES, *marks)))
        model = MemberRecord(members[0].peer_id, (), now_ms, now_ms, now_ms + LIFE_MS, "active", features)
        records = (replace(model, peer=each.peer_id, addrs=(dead_addr(at),)) for at, each in enumerate(members))
        sealed = map(seal_record, records, repeat(self.realm.keys), (each.sign for each in members))
        (self.root / name).mkdir(mode=0o700, parents=True, exist_ok=True)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        stored = [StoredRecord(each.envelope, True, AddressScope.LOOPBACK) for each in sealed]
        save_records(path, [*load_records(path, records_max=100_000), *stored])

    def declare(self, node, members, topic, away_s=7_200):
        """Give a node the tables in which ``members`` subscribe to a topic."""
        table = ReaderTable(1, (ReaderRow(topic),))
        for each in members:
            signed = ReaderTable(1, table.rows, each.sign(table.signed_text(self.realm.realm_id)))
            known_readers(node).take_table(each.peer_id, TableNews(peer_id_bytes(each.peer_id), signed, away_s))


def dead_addr(number):
    return f"/ip4/127.9.{number // 256}.{number % 256}/tcp/9"


def identities(count):
    return [Identity.generate() for _ in range(count)]


def known_readers(node):
    return node.delivery().topics.readers.known
