"""What `test_meanings.py` shares with other tests."""

import tempfile
from contextlib import asynccontextmanager

import trio

from dep2p import Node, QueueSettings, Realm
from dep2p.base.limits import Limits
from dep2p.client import Client
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.api.context import open_control
from dep2p.daemon.http.listeners import open_unix
from dep2p.daemon.http.server import HttpServer

LIMITS = Limits(delivery_queue_items_max=16, drain_timeout_s=0.05)


@asynccontextmanager
async def node_and_client():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, trio.fail_after(120):
        config = load_config(flags={"node.data_dir": folder})
        async with (
            Node.open(
                Realm.generate("team"), listen=(), limits=LIMITS, outbox="memory", queues=QueueSettings(store="memory")
            ) as node,
            open_control(node, config) as control,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(HttpServer(control.bounds).serve, ControlApp(control), [open_unix(config.socket_path)])
            async with Client.open(config.socket_path) as client:
                yield node, client
            nursery.cancel_scope.cancel()
