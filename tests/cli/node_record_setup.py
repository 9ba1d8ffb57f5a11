"""What `test_node_record.py` shares with other tests."""

from pathlib import Path

import trio

from dep2p import Node, Realm
from dep2p.config.loader import load_config
from dep2p.daemon.queue_settings import queue_settings
from dep2p.daemon.recorded_start import open_recorded_node
from dep2p.testing import MemoryNetwork

TEAM = Realm.from_psk(bytes(32), "team")


def run_node(data: Path, flags=None, *, put: str = "") -> tuple[str, list[str]]:
    """Start and stop a node as a daemon does, and create a queue. Returns its peer id and its queues."""
    data.mkdir(mode=0o700, exist_ok=True)
    config = load_config(flags={"node.data_dir": str(data), "control.socket": "/dev/null", **(flags or {})})
    identity = open_recorded_node(config)

    async def main():
        host, queues = MemoryNetwork().host(identity), queue_settings(config)
        async with Node.open(TEAM, data_dir=data, identity=identity, host=host, queues=queues) as node:
            if put:
                await node.queues.create(put)
            return identity.peer_id, sorted(each.name for each in await node.queues.listing())

    return trio.run(main)


def said(outcome) -> str:
    return " ".join((outcome.out + outcome.err).split())
