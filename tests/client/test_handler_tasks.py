"""A late request handler is cancelled in the way that both anyio's and asyncio's programs expect."""

import asyncio
from types import SimpleNamespace

import anyio
import pytest

from dep2p.base.mistake_warnings import warn_once
from dep2p.client.handler_tasks import handler_tasks

ENDS = pytest.mark.parametrize("end", ["deadline", "block"])


async def cancel_when_begun(handler, end):
    """Run a handler, cancel it once it has begun, and then let it go on."""
    begun, go_on, over = anyio.Event(), anyio.Event(), anyio.Event()

    async def work():
        try:
            await handler(begun, go_on)
        finally:
            over.set()

    async def witness():
        try:
            await anyio.sleep_forever()
        finally:
            go_on.set()

    with anyio.fail_after(20):
        async with handler_tasks() as running:
            deadline_s = running.time() + (0.01 if end == "deadline" else 1_000)
            running.start("work", deadline_s, work)
            running.start("witness", deadline_s, witness)
            await (over if end == "deadline" else begun).wait()
    assert over.is_set()


@ENDS
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_shielded_block_runs_to_its_end_and_the_rest_is_cancelled(backend, end):
    steps = []

    async def handler(begun, go_on):
        with anyio.CancelScope(shield=True):
            begun.set()
            await go_on.wait()
            with anyio.move_on_after(0):  # a timeout of its own is not the handler's cancellation
                await anyio.sleep_forever()
            steps.append("shielded")
        await anyio.sleep_forever()

    anyio.run(cancel_when_begun, handler, end, backend=backend)
    assert steps == ["shielded"]


@ENDS
def test_an_asyncio_handler_may_await_its_clean_up(end):
    steps = []

    async def handler(begun, go_on):
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(anyio.sleep_forever)
                begun.set()
            steps.append("not cancelled")
        finally:
            await go_on.wait()
            await asyncio.sleep(0.001)
            steps.append("rolled back")

    asyncio.run(cancel_when_begun(handler, end))
    assert steps == ["rolled back"]


def anyio_without(name):
    """Return a stand-in for `import_module` that finds a later anyio, which lacks a private name."""

    def import_module(module):
        if name == "_backends":
            raise ModuleNotFoundError(module)
        state = SimpleNamespace(cancel_scope=SimpleNamespace(shield=False))
        states = SimpleNamespace(get=lambda _task: state)
        return SimpleNamespace() if name == "_task_states" else SimpleNamespace(_task_states=states)

    return import_module


@ENDS
@pytest.mark.parametrize("name", ["_backends", "_task_states", "_parent_scope"])
def test_a_handler_is_cancelled_once_although_anyio_lacks_a_private_name(end, name, monkeypatch, caplog):
    steps = []

    async def handler(begun, go_on):
        try:
            begun.set()
            await anyio.sleep_forever()
        finally:
            await go_on.wait()
            await asyncio.sleep(0)
            steps.append("rolled back")

    warn_once.cache_clear()
    monkeypatch.setattr("dep2p.client.handler_tasks.import_module", anyio_without(name))
    asyncio.run(cancel_when_begun(handler, end))
    (warning,) = caplog.messages
    assert steps == ["rolled back"] and "version of anyio" in warning


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_work_that_is_cancelled_before_its_first_step_is_forgotten(backend):
    async def main():
        async with handler_tasks() as running:
            running.start("work", running.time() + 1_000, anyio.sleep_forever)
            running.cancel("work")
            await running.wait()
            assert not len(running)

    anyio.run(main, backend=backend)
