"""Files between two daemons of the laboratory, by the commands that users give."""

import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.harness.report import Sample
from bench.network.daemons import LabDaemon, daemons_on
from bench.network.lab import Host

_LISTEN = "/ip4/0.0.0.0/tcp/4101"


class FileSenders:
    """Two daemons; the first one receives. Its methods block."""

    def __init__(self, root: Path, hosts: Sequence[Host]) -> None:
        """``root``: an empty directory for all that the daemons and the files need."""
        self._root = root
        self._daemons_on = daemons_on(root, *hosts)
        self._daemons: list[LabDaemon] = self._daemons_on.__enter__()
        self._number = 0

    def join(self) -> None:
        """Start the daemons in one realm, one of them receiving."""
        receiver, sender = self._daemons
        for daemon in self._daemons:
            daemon.start("--set", "node.lossy_paths=off", listen=[_LISTEN])
        for daemon in self._daemons:
            daemon.wait_started()
        receiver.run("realm", "new", "team")
        sender.run("realm", "join", stdin=receiver.run("realm", "invite", "team").stdout)
        arrived = self._root / "arrived"
        arrived.mkdir()
        receiver.background("stream", "receive", str(arrived))

    def reconnect(self) -> None:
        """End the connection between the two; the next file takes a new one."""
        receiver, sender = self._daemons
        sender.run("peer", "disconnect", receiver.peer_id, is_checked=False)

    def send(self, size_bytes: int) -> Sample:
        """Send a file of random bytes; return its rate, MB/s."""
        self._number += 1
        path = self._root / f"file-{self._number}"
        path.write_bytes(os.urandom(size_bytes))
        receiver, sender = self._daemons
        done = sender.run("stream", "send", receiver.peer_id, str(path), "--json")
        path.unlink()
        seconds = msgspec.json.decode(done.stdout, type=dict[str, object])["seconds"]
        return Sample(size_bytes / 1e6 / max(float(str(seconds)), 1e-3))

    def close(self) -> None:
        """End the daemons."""
        self._daemons_on.__exit__(None, None, None)
