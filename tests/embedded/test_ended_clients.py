"""A client that an error ends says why, even if no task waits in its block."""

import asyncio

import anyio
import pytest

from dep2p import NotInRealmError, sync
from tests.embedded.embedded_client_setup import REALM, in_memory

pytestmark = pytest.mark.real


async def unused(_message):
    raise AssertionError


async def until_logged(caplog, text):
    with anyio.fail_after(60):
        while text not in caplog.text:  # noqa: ASYNC110
            await anyio.sleep(0.01)


def test_the_cause_is_logged_and_raised_by_later_calls_after_the_opening_task_has_ended(caplog):
    async def notebook():
        block = in_memory()
        client = await asyncio.create_task(block.__aenter__())
        client.on_request("greet", realm="nowhere")(unused)
        with pytest.raises(NotInRealmError):
            await client.handlers_ready()
        await until_logged(caplog, "the client has ended")
        assert "nowhere" in caplog.text
        for call in (
            client.status,
            client.serve,
            lambda: client.publish_buffered("news", b""),
            lambda: client.publish("news", b""),
            lambda: client.on_notify("note")(unused),
            lambda: block.__aexit__(None, None, None),
        ):
            with pytest.raises(NotInRealmError, match="nowhere"):
                await call()

    asyncio.run(notebook())


def test_an_error_that_the_block_raises_is_not_logged_too(run, caplog):
    async def main():
        with pytest.raises(NotInRealmError):
            async with in_memory() as client:
                client.on_request("greet", realm="nowhere")(unused)
                await anyio.sleep_forever()

    run(main)
    assert "has ended" not in caplog.text


def test_a_blocking_client_logs_its_end_while_the_program_stays_in_its_block(caplog):
    with pytest.raises(NotInRealmError), sync.Client.embedded(REALM) as client:
        client.on_request("greet", realm="nowhere")(lambda _request: b"")
        client.wait_closed()
    assert "the blocking client has ended" in caplog.text


def test_serving_sessions_twice_is_refused_and_does_not_end_the_client(run):
    async def main():
        async with in_memory() as client:
            stop = client.sessions.serve("feed", unused)
            with pytest.raises(ValueError, match="already serves sessions"):
                client.sessions.serve("feed", unused)
            await client.handlers_ready()
            stop()
            client.sessions.serve("feed", unused)
            await client.handlers_ready()

    run(main)
