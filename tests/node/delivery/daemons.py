"""Daemons with stores and control links, and the processes that use them, in virtual time."""

import functools
import itertools
from unittest.mock import patch

import trio

from dep2p import Identity, Lagged, Realm
from dep2p.client import Client
from dep2p.client.reconnection.outages import DaemonWatch, reconnect_bounds
from dep2p.client.transport import Transport
from dep2p.config.loader import load_config
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.controlled_node import open_controlled_node
from dep2p.daemon.http.connection import UPGRADE
from dep2p.embedded.links import TaskLink
from dep2p.testing import MemoryNetwork, run_seeded


class StoringDaemon:
    """Can be stopped and started again, and tells the processes of its clients apart."""

    def __init__(self, site, settings):
        self.control, self.is_reachable = None, True
        self.config = load_config(flags=settings, environ={})
        self._site, self._identity = site, Identity.generate()
        self._pipes, self._pids = [], itertools.count(100)

    async def start(self):
        await self._site.nursery.start(self._run)

    async def _run(self, task_status):
        self.host, self._ended = self._site.network.host(self._identity), trio.Event()
        opening = open_controlled_node(self.config, [self._site.realm], identity=self._identity, host=self.host)
        async with opening as control, trio.open_nursery() as self._links:
            self._app, self.control = ControlApp(control), control
            task_status.started()
            await control.lifecycle.stop_requested.wait()
            await control.lifecycle.drain()
            self.control = None
            control.lifecycle.stop()
            control.subscriptions.end_all()
            self._links.cancel_scope.relative_deadline = 0.1
        self.host.kill()
        self._ended.set()

    async def stop(self):
        self.control.lifecycle.stop_requested.set()
        await self._ended.wait()

    async def restart(self, away_s=5):
        await self.stop()
        await trio.sleep(away_s)
        await self.start()

    async def connect(self, other):
        await self.control.node.connect(other.host.addr)

    @property
    def newest_link(self):
        return self._pipes[-1]

    def cut_newest_link(self):
        self.newest_link.close()

    def client(self, **bounds):
        """Return the client of a new process."""

        def make_link(opening, timeout_s):
            return TaskLink(functools.partial(self._accept, opening), timeout_s)

        with patch("os.getpid", return_value=next(self._pids)):
            transport = Transport(None, "embedded:0", None, None, reconnect_bounds(**bounds), make_link)
        transport.watch = DaemonWatch("the daemon", reconnect_bounds(**bounds))
        return Client.over(transport)

    def _accept(self, opening, pipe):
        if self.control is None or not self.is_reachable:
            raise ConnectionRefusedError("the daemon does not answer")
        self._pipes.append(pipe)
        self._links.start_soon(self._serve, pipe, opening)

    async def _serve(self, pipe, opening):
        request, *lines = opening.strip().split(b"\r\n")
        method, path, _ = request.decode().split()
        headers, links = [tuple(each.split(b": ", 1)) for each in lines], []
        scope = {"method": method, "path": path, "headers": headers, "extensions": {UPGRADE: links.append}}
        await self._app(scope, None, None)
        await pipe.serve(*links)


class DaemonSite:
    def __init__(self, root, nursery):
        self.network, self.realm, self.nursery = MemoryNetwork(), Realm.generate("team"), nursery
        self._folders = (root / str(number) for number in itertools.count())

    async def daemon(self, settings=None):
        daemon = StoringDaemon(self, {"node.data_dir": str(next(self._folders))} | (settings or {}))
        await daemon.start()
        return daemon

    async def pair(self):
        home, peer = await self.daemon(), await self.daemon()
        await peer.connect(home)
        await trio.sleep(5)
        return home, peer


def process(daemon, script, directory="here"):
    """Return the client of a new process of a script."""
    with patch("sys.argv", [script]), patch("dep2p.client.transport._command_marks", return_value=directory):
        return daemon.client(reconnect_s=0)


def run_at_a_site(story, root):
    """Return the result of ``story(site)``."""

    async def main():
        async with trio.open_nursery() as nursery:
            result = await story(DaemonSite(root, nursery))
            nursery.cancel_scope.cancel()
        return result

    return run_seeded(main)


def at_a_site(story):
    """Make a test of ``story(site)``."""

    def test(tmp_path):
        run_at_a_site(story, tmp_path)

    return test


class Readers:
    """Reads subscriptions in the background, until its block ends."""

    async def __aenter__(self):
        self._opening = trio.open_nursery()
        self._nursery = await self._opening.__aenter__()
        return self

    async def __aexit__(self, *error):
        self._nursery.cancel_scope.cancel()
        return await self._opening.__aexit__(*error)

    async def start(self, subscription):
        """Enter a subscription, and return the list that its bodies and counted gaps go to."""
        got = Received()
        await self._nursery.start(got.read, subscription)
        return got

    def start_soon(self, subscription):
        got = Received()
        self._nursery.start_soon(got.read, subscription)
        return got


class Received(list):
    async def read(self, subscription, task_status=trio.TASK_STATUS_IGNORED):
        with trio.CancelScope() as self._scope:
            async with subscription as messages:
                task_status.started()
                async for item in messages:
                    if not isinstance(item, Lagged):
                        self.append(bytes(item.body))
                    elif item.count:
                        self.append(item)

    def stop(self):
        self._scope.cancel()


async def send(author, *bodies):
    for body in bodies:
        await (await author.publish_reliably("news", body, realm="team")).wait()


async def has_ended(published):
    """Whether a publish gets its result within a second."""
    with trio.move_on_after(1) as scope:
        await published.wait()
    return not scope.cancelled_caught
