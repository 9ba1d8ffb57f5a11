"""How the benchmarks of programs start a daemon and nats-server."""

from contextlib import AsyncExitStack
from typing import Final

from bench.harness import servers
from bench.harness.processes import WorkerError

DAEMON_OPTIONS: Final = (
    *("--listen", "/ip4/127.0.0.1/tcp/0"),
    *("--set", "node.port_mapping=off"),
)


def started_nats(stack: AsyncExitStack, *, syncs: bool = False) -> tuple[str, int]:
    """Start nats-server, and return its URL and process id. Raises WorkerError."""
    try:
        broker = servers.nats(syncs=syncs)
    except servers.NotInstalledError as error:
        raise WorkerError(str(error)) from None
    stack.callback(broker.remove)
    broker.start()
    return broker.url, broker.pid
