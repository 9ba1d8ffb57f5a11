"""A plain call inside a running command, as for a member's name, leaves that command's SIGTERM alone."""

import signal

import anyio
import pytest
import typer

from dep2p.cli.framework.command import run_async, unwinding_on_sigterm


def test_sigterm_during_a_plain_call_cancels_the_command_around_it():
    async def call_and_wait():
        with unwinding_on_sigterm():
            signal.raise_signal(signal.SIGTERM)
        await anyio.sleep_forever()

    async def main():
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call_and_wait)

    with pytest.raises(typer.Exit) as ended:
        run_async(main)
    assert ended.value.exit_code == 143
