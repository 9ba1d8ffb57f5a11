"""The faults of a run, drawn from a seed, and the operator who follows docs/howto/backup.md after each."""

import contextlib
import shutil
import sqlite3
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from random import Random
from typing import Final, Protocol

import trio

from bench.harness.processes import WorkerError
from bench.history.checker import Event, Fault, History, Place, ReportedLoss
from bench.history.program import APP_DATABASE, FLOWS, LEASE_S, NODES, STOP_FILE, app_database, create_queues, reader_of
from dep2p import Identity, InviteTerms, Realm
from dep2p.base.seams import time
from dep2p.client import Client
from dep2p.config.node_record import OUTBOX, QUEUES
from dep2p.daemon.backup.directory import state_files
from dep2p.storage.sqlite.integrity import files_of

_PATIENCE_S: Final = 45.0
"""The longest wait for messages to flow again. A longer pause is reported as this long."""
_POLL_S: Final = 0.5
_STEPS_S: Final = (-86_400.0, -300.0, -5.0, 5.0, 300.0, 86_400.0)


class Driver(Protocol):
    """Runs the nodes, whose data directories are ``root/0`` and so on, and their programs."""

    root: Path
    events: list[Event]
    """What the programs have noted so far."""

    async def start_node(self, node: int) -> str:
        """Return "" when the node takes calls, or else the error with which it has refused to start."""
        ...

    async def stop_node(self, node: int, *, kill: bool) -> None: ...

    async def start_program(self, node: int, peers: list[str]) -> None: ...

    async def kill_program(self, node: int) -> None: ...

    def set_clock(self, node: int, offset_s: float) -> None:
        """Set the wall clock of a node and its program, relative to the right time."""
        ...

    async def back_up(self, node: int, folder: Path) -> bool:
        """Copy a running node into a new folder. Returns False if the copy is damaged."""
        ...

    async def restore(self, node: int, folder: Path) -> None:
        """Replace a stopped node by a copy of `back_up`."""
        ...

    async def acknowledge_losses(self, node: int) -> None: ...

    def client(self, node: int) -> AbstractAsyncContextManager[Client]: ...


class Scenario:
    """One run. Its record is `history`."""

    def __init__(self, driver: Driver, seed: int, *, lease_s: float = LEASE_S) -> None:
        self.history: History = History(FLOWS, driver.events)
        self._driver = driver
        self._lease_s = lease_s
        self._rng = Random(seed)
        self._peers: list[str] = []
        self._copies: dict[int, list[tuple[float, Path]]] = {node: [] for node in NODES}
        self._damaged_rows: set[tuple[int, bytes]] = set()

    async def run(self, *, faults: int = 0, seconds: float = 0.0) -> None:
        """Cause at least so many faults, for at least so long. Raises WorkerError if a node cannot be brought back."""
        await self._set_up()
        until_s = time.monotonic() + seconds
        kinds = [self._restore_node, self._restore_store, self._restore_app, self._kill_program, self._kill_node]
        kinds += [self._flip_in_node, self._flip_in_node, self._flip_in_app, self._step_clock]
        waiting: list[Callable[[int, Fault], Awaitable[None]]] = []
        while len(self.history.faults) < faults or time.monotonic() < until_s:
            waiting = waiting or self._rng.sample(kinds, len(kinds))
            node = self._rng.choice(NODES)
            fault = Fault(f"node {node}", time.monotonic())
            self.history.faults.append(fault)
            await waiting.pop()(node, fault)
            fault.ended_s = time.monotonic()
            await self._until_flowing()
            await self._read_reports()
            await trio.sleep(self._rng.uniform(0, 2))
        self.history.ended_s = time.monotonic()
        (self._driver.root / STOP_FILE).touch()
        await _until(lambda: self.history.times("accepted").keys() <= self.history.times("handled").keys(), 15.0)
        await self._read_reports()

    async def _set_up(self) -> None:
        driver = self._driver
        async with contextlib.AsyncExitStack() as stack:
            for node in NODES:
                identity = Identity(self._rng.randbytes(32))
                (driver.root / str(node)).mkdir(mode=0o700)
                identity.save(driver.root / str(node) / "node.key")
                self._peers.append(identity.peer_id)
                await self._start(node)
            admin, *others = [await stack.enter_async_context(driver.client(node)) for node in NODES]
            authority = Identity(self._rng.randbytes(32))
            await admin.join_realm(Realm.governed("history", admin=await admin.peer_id(), authority=authority))
            invite = await admin.governance().invite(InviteTerms(uses=len(others)))
            for client in others:
                await client.join_realm(Realm.from_invite(invite).realm)
            with trio.fail_after(_PATIENCE_S):
                for client in (admin, *others):
                    while sum(each.state == "up" for each in await client.members()) < len(others):  # noqa: ASYNC110
                        await trio.sleep(_POLL_S)
            await create_queues(admin, self._peers, self._lease_s)
        for node in NODES:
            await driver.start_program(node, self._peers)
        if not await self._until_flowing():
            errors = {(each.flow, each.body) for each in self.history.events if each.what == "error"}
            raise WorkerError(f"not every key has a message before the first fault; the errors: {errors}")
        for node in NODES:
            await self._back_up(node)
        await self._until_flowing()  # so that even the first restore takes counters back

    async def _until_flowing(self) -> bool:
        """Wait until each key has delivered a message that was sent from now on."""
        events, since = self.history.events, len(self.history.events)
        keys = {(flow.name, key) for flow in FLOWS for key in flow.keys}

        def flows() -> bool:
            new = {each.body for each in events[since:] if each.what == "tried"}
            return keys <= {(e.flow, e.key) for e in events[since:] if e.what == "handled" and e.body in new}

        return await _until(flows, _PATIENCE_S)

    # The operator

    async def _start(self, node: int) -> None:
        if refusal := await self._driver.start_node(node):
            raise WorkerError(f"node {node} does not start: {refusal}")

    async def _stop(self, node: int, fault: Fault) -> None:
        kill = self._rng.random() < 0.6
        fault.text += ", killed" if kill else ", stopped"
        await self._driver.stop_node(node, kill=kill)

    async def _back_up(self, node: int) -> None:
        began_s = time.monotonic()
        folder = self._driver.root / f"copy-{node}-{len(self.history.faults)}"
        if await self._driver.back_up(node, folder):
            with (
                contextlib.closing(sqlite3.connect(app_database(self._driver.root, node))) as source,
                contextlib.closing(sqlite3.connect(folder.with_suffix(".app"))) as target,
            ):
                source.backup(target)
            self._copies[node].append((began_s, folder))

    def _choose_copy(self, fault: Fault, node: int, *files: str) -> Path:
        fault.copied_s, folder = self._rng.choice(self._copies[node][-2:])
        fault.restored, fault.struck_s = tuple((node, each) for each in files), time.monotonic()
        fault.text += f", {' and '.join(files)} restored from {fault.struck_s - fault.copied_s:.0f} s before"
        return folder

    async def _read_reports(self) -> None:
        """Note and acknowledge the losses that the nodes and the apps' outboxes show."""
        for node in NODES:
            found: list[tuple[str, int | None]] = []
            async with self._driver.client(node) as client:
                if losses := (await client.status()).losses:
                    found += [(Path(loss.place).name, loss.count) for loss in losses]
                    await self._driver.acknowledge_losses(node)
                if failed := await client.outbox.forget_lost():
                    found.append((OUTBOX, failed))
            with contextlib.closing(sqlite3.connect(app_database(self._driver.root, node))) as database:
                rows = {(node, body) for (body,) in database.execute("select body from dep2p_outbox where error != ''")}
            found += [(APP_DATABASE, 1) for _ in rows - self._damaged_rows]
            self._damaged_rows |= rows
            self.history.reports += [ReportedLoss(time.monotonic(), (node, name), count) for name, count in found]

    # The faults

    @contextlib.asynccontextmanager
    async def _with_backlog(self, node: int, fault: Fault) -> AsyncGenerator[None]:
        """Usually kill the reader of a node's messages first, so that its stores and its next backup hold some."""
        if self._rng.random() < 0.25:
            yield
            return
        fault.text += ", its reader killed"
        await self._driver.kill_program(reader_of(node))
        await trio.sleep(self._rng.uniform(1, 3))
        if self._rng.random() < 0.3:
            await self._back_up(node)
        await trio.sleep(self._rng.uniform(1, 3))
        yield
        await self._driver.start_program(reader_of(node), self._peers)

    async def _kill_program(self, node: int, fault: Fault) -> None:
        fault.text += ", its program killed"
        await self._driver.kill_program(node)
        await trio.sleep(self._rng.uniform(0, 3))
        await self._driver.start_program(node, self._peers)

    async def _kill_node(self, node: int, fault: Fault) -> None:
        async with self._with_backlog(node, fault):
            await self._stop(node, fault)
            await trio.sleep(self._rng.uniform(0, 5))
            await self._start(node)

    async def _restore_node(self, node: int, fault: Fault) -> None:
        async with self._with_backlog(node, fault):
            await self._stop(node, fault)
            await self._driver.restore(node, self._choose_copy(fault, node, OUTBOX, QUEUES))
            await self._start(node)

    async def _restore_store(self, node: int, fault: Fault) -> None:
        async with self._with_backlog(node, fault):
            await self._stop(node, fault)
            name = self._rng.choice((OUTBOX, QUEUES))
            copy, store = self._choose_copy(fault, node, name) / name, self._driver.root / str(node) / name
            for source, target in zip(files_of(copy), files_of(store), strict=True):
                target.unlink(missing_ok=True)
                if source.exists():
                    shutil.copy(source, target)
            await self._start(node)

    async def _restore_app(self, node: int, fault: Fault) -> None:
        await self._driver.kill_program(node)
        database = app_database(self._driver.root, node)
        for each in database.parent.glob(f"{database.name}*"):
            each.unlink()
        shutil.copy(self._choose_copy(fault, node, APP_DATABASE).with_suffix(".app"), database)
        await self._driver.start_program(node, self._peers)

    async def _flip_in_node(self, node: int, fault: Fault) -> None:
        """Flip a bit of a waiting message, or any bit of any file. A node that refuses its files is restored."""
        directory = self._driver.root / str(node)
        async with self._with_backlog(node, fault):
            await self._stop(node, fault)
            files = [directory / name for name in state_files(directory) if (directory / name).stat().st_size]
            if self._rng.random() < 0.5 or not self._flip_in_message(node, files, fault):
                file = self._rng.choice(files)
                self._flip(node, file, self._rng.randrange(file.stat().st_size), fault)
            refusal = await self._driver.start_node(node)
            if not refusal:
                async with self._driver.client(node) as client:
                    status = await client.status()
                if status.realms or not status.problems:
                    return
                refusal = status.problems[0]
                await self._driver.stop_node(node, kill=False)
            fault.text += f", refused ({refusal})"
            await self._driver.restore(node, self._choose_copy(fault, node, OUTBOX, QUEUES))
            await self._start(node)

    async def _flip_in_app(self, node: int, fault: Fault) -> None:
        """Flip a bit of a row that waits for its node. The rest of the app's database is not dep2p's to check."""
        await self._stop(node, fault)
        await trio.sleep(self._rng.uniform(3, 5))
        await self._driver.kill_program(node)
        self._flip_in_message(node, [app_database(self._driver.root, node)], fault)
        await self._start(node)
        await self._driver.start_program(node, self._peers)

    def _flip_in_message(self, node: int, files: list[Path], fault: Fault) -> bool:
        handled = self.history.times("handled")
        bodies = [message[2] for message in self.history.times("accepted") if message not in handled]
        contents = {file: file.read_bytes() for file in files}
        spots = [(file, content.rfind(body), len(body)) for file, content in contents.items() for body in bodies]
        if spots := [spot for spot in spots if spot[1] >= 0]:
            file, offset, size = self._rng.choice(spots)
            self._flip(node, file, offset + self._rng.randrange(size), fault)
        return bool(spots)

    def _flip(self, node: int, file: Path, offset: int, fault: Fault) -> None:
        content, bit = bytearray(file.read_bytes()), self._rng.randrange(8)
        content[offset] ^= 1 << bit
        file.write_bytes(content)
        fault.text += f", bit {bit} of byte {offset} of {len(content)} flipped in {file.name}"
        places: list[Place] = [(node, name) for name in (OUTBOX, QUEUES, APP_DATABASE) if name in file.name]
        fault.damaged, fault.struck_s = tuple(places), time.monotonic()

    async def _step_clock(self, node: int, fault: Fault) -> None:
        """Step the clock and correct it. The node may restart in between, and so start with the wrong time."""
        step_s, lasts_s = self._rng.choice(_STEPS_S), self._rng.choice((3.0, 3.0, 3.0, 10.0, 70.0))
        fault.text += f", clock off by {step_s:+.0f} s for {lasts_s:.0f} s"
        self._driver.set_clock(node, step_s)
        await trio.sleep(lasts_s / 2)
        if self._rng.random() < 0.3:
            await self._stop(node, fault)
            await self._start(node)
        await trio.sleep(lasts_s / 2)
        self._driver.set_clock(node, 0.0)
        fault.damaged, fault.struck_s = ((node, OUTBOX),), time.monotonic()  # reliable messages may expire


async def _until(condition: Callable[[], bool], patience_s: float) -> bool:
    with trio.move_on_after(patience_s):
        while not condition():  # noqa: ASYNC110 - other processes change it
            await trio.sleep(_POLL_S)
    return condition()
