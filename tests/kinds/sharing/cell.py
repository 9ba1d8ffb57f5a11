"""A program and its counterpart, on each opening. The cells of the matrix and other tests of sharing run in it."""

import asyncio
import inspect
import threading
import traceback
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import anyio
import outcome
import trio

import dep2p
from dep2p import Dep2pError, Limits, Realm
from dep2p.testing import MemoryNetwork, MemoryRealm, run_seeded
from tests.kinds.openings.lockstep import LinkToTrio, Lockstep
from tests.kinds.openings.program import Program
from tests.kinds.openings.virtual_world import VirtualDaemon, virtual_world

NAME = "shared"
"""Of the topic, queue, stream or session."""
SECOND_READER = "two tasks or threads"
"""Words of the warning."""
STILL_READS = "still reads a stream"
_STEP_S = 0.1
_LIMIT_S = 200
_VIRTUAL_PATIENCE_S, _REAL_PATIENCE_S = 8, 60


class LostError(AssertionError):
    """An item has not arrived. No warning excuses that."""


class ConfirmedEarlyError(AssertionError):
    """All else is right, but a reliable item was confirmed before its reader had finished."""


@dataclass
class Started:
    """Work that runs beside the program."""

    is_over: bool = False
    error: Exception | None = None


class Cell:
    """``me`` is under test, and ``other`` is another member."""

    def __init__(self, opening, me, other, folder):
        self.opening, self.me, self.other, self.folder = opening, me, other, folder
        self.got = []
        """The numbers that were handled."""
        self.confirmed = set()
        """The numbers whose receipts are good."""
        self._confirmed_early = []

    async def run(self, scenario):
        self.my_id, self.other_id = await self.me.peer_id(), await self.other.peer_id()
        with anyio.fail_after(_LIMIT_S):
            async with anyio.create_task_group() as self._tasks:
                result = await outcome.acapture(scenario, self)
                self._tasks.cancel_scope.cancel()
        result.unwrap()
        if self._confirmed_early:
            raise ConfirmedEarlyError(self._confirmed_early)

    async def work_on(self, number, seconds):
        """Handle an item. Its sender must not learn of that before the work is done."""
        await anyio.sleep(seconds)
        if seconds and number in self.confirmed:
            self._confirmed_early.append(number)
        self.got.append(number)

    def start(self, work, *arguments):
        started = Started()

        async def run():
            try:
                await work(*arguments)
            except Exception as error:
                started.error = error
            started.is_over = True

        self._tasks.start_soon(run)
        return started

    async def comes_true(self, condition):
        with anyio.move_on_after(_REAL_PATIENCE_S if self.opening == "guest" else _VIRTUAL_PATIENCE_S):
            while not condition():  # noqa: ASYNC110
                await anyio.sleep(_STEP_S)
        return bool(condition())

    async def ended(self, *started):
        """Wait for work that may end with a clear error. Return the first such error."""
        assert await self.comes_true(lambda: all(each.is_over for each in started)), "a task hangs"
        errors = [each.error for each in started if each.error is not None]
        for error in errors:
            if not _is_clear(error):
                raise error
        return next(iter(errors), None)

    async def has_got(self, sure, unsure=()):
        """Each of ``sure`` is handled once, and each of ``unsure`` at most once."""
        if not await self.comes_true(lambda: set(sure) <= set(self.got)):
            raise LostError(f"it has only {self.got}")
        await anyio.sleep(0.3)
        assert len(set(self.got)) == len(self.got) and set(self.got) <= {*sure, *unsure}, self.got

    async def has_confirmed(self, count):
        assert await self.comes_true(lambda: len(self.confirmed) == count), f"only {self.confirmed} are confirmed"

    def watch(self, number, receipt):
        async def wait():
            await receipt.wait()
            self.confirmed.add(number)

        self.start(wait)


def _is_clear(error):
    """Whether an error is the product's own, and not one from the depths of an event loop."""
    if isinstance(error, Dep2pError | trio.BusyResourceError | trio.ClosedResourceError | anyio.ClosedResourceError):
        return True
    last = traceback.extract_tb(error.__traceback__)[-1]
    is_own = Path(last.filename).is_relative_to(Path(dep2p.__file__).parent)
    return isinstance(error, RuntimeError) and is_own and last.line.startswith("raise")


async def value_of(result):
    return await result if inspect.isawaitable(result) else result


def in_second_loop(work):
    """Run a call under `asyncio.run` in another thread. The caller's own loop stands still meanwhile."""

    async def main():
        await work()

    results = []
    thread = threading.Thread(target=lambda: results.append(outcome.capture(asyncio.run, main())), daemon=True)
    thread.start()
    thread.join(_REAL_PATIENCE_S)
    assert results, "the second loop hangs"
    results[0].unwrap()


def run_cell(opening, scenario, folder, seed=0):
    """Run an async function that takes a `Cell`.

    ``asyncio`` is the client of a daemon. ``guest`` is an embedded client under asyncio, and the only opening that
    cannot run in virtual time. The others are those of `virtual_world`.
    """

    async def run(me, other):
        await Cell(opening, me, other, folder).run(scenario)

    if opening == "guest":
        asyncio.run(_as_guests(run))
    elif opening == "asyncio":
        run_seeded(_under_asyncio, run, seed=seed)
    else:
        run_seeded(_under_trio, opening, run, seed=seed)


async def _under_trio(opening, run):
    async with virtual_world(opening) as world:
        result = await outcome.acapture(run, world.program, Program(world.peer, False))
    result.unwrap()


async def _as_guests(run):
    realm = MemoryRealm()
    impatient = Limits(drain_timeout_s=0.1)  # some cells leave a message unconfirmed
    async with realm.client() as me, realm.client(limits=impatient) as other:
        await run(Program(me, False), Program(other, False))


async def _under_asyncio(run):
    realm, network, token = Realm.generate("team"), MemoryNetwork(), trio.lowlevel.current_trio_token()

    @asynccontextmanager
    async def program(daemon):
        async with daemon.client(lambda _, timeout_s: LinkToTrio(daemon.connect, token, timeout_s)) as client:
            yield Program(client, False)

    async def main():
        async with program(daemons[0]) as me, program(daemons[1]) as other:
            await me.connect((await other.listen_addrs())[0])
            await run(me, other)

    async with trio.open_nursery() as nursery:
        daemons = [VirtualDaemon(realm, network, nursery) for _ in range(2)]
        for daemon in daemons:
            await daemon.start()
        async with (lockstep := Lockstep()).installed():
            with trio.fail_after(_LIMIT_S + 60):
                result = await lockstep.run_asyncio(main)
        for daemon in daemons:
            await daemon.kill()
    result.unwrap()
