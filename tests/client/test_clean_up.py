"""A cancelled asyncio handler of each kind can await its clean-up, or does so behind a shield."""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import partial

import anyio
import pytest

from dep2p.errors import Dep2pError, HandlerError
from dep2p.testing import MemoryRealm


async def request(server, caller, peer, handler, _stack):
    server.on_request("job")(handler)
    await server.handlers_ready()
    await caller.request(peer, "job", b"")


async def notify(server, caller, peer, handler, _stack):
    server.on_notify("job")(handler)
    await server.handlers_ready()
    await caller.notify(peer, "job", b"")


async def stream(server, caller, peer, handler, _stack):
    server.on_stream("job")(handler)
    await server.handlers_ready()
    async with caller.stream(peer, "job", idle_timeout_s=600) as opened:
        await opened.receive()


async def session(server, caller, peer, handler, _stack):
    server.sessions.serve("job", handler)
    await server.handlers_ready()
    async with caller.sessions.open(peer, "job") as opened:
        with suppress(asyncio.CancelledError):  # a cancelled block would leave the session open for a resume
            await opened.receive()


async def session_request(server, caller, peer, handler, _stack):
    server.sessions.serve("job", lambda served: served.wait_closed(), on_request=handler)
    await server.handlers_ready()
    async with caller.sessions.open(peer, "job") as opened:
        with suppress(asyncio.CancelledError):
            await opened.request(b"", timeout_s=600)


async def topic(server, _caller, _peer, handler, _stack):
    server.on_message("job")(handler)
    await server.handlers_ready()
    await server.publish("job", b"")


async def consumer(server, _caller, _peer, handler, stack):
    queue = await server.queues.create("job")
    await queue.publish(b"")
    await stack.enter_async_context(queue.consumer("workers", handler))


KINDS = request, notify, stream, session, session_request, topic, consumer
NEED_A_SHIELD = topic, consumer


def cancel(kind, clean_up, *, by_caller=False):
    """Have a handler cancelled because its caller gives up, or else because its client closes."""

    async def main():
        realm, began, ended = MemoryRealm(), asyncio.Event(), asyncio.Event()

        async def handler(_message):
            began.set()
            try:
                await asyncio.Event().wait()
            finally:
                try:
                    # An embedded node ends its sessions only when it stops, and then takes no publish.
                    await clean_up(caller if kind in (session, session_request) and not by_caller else server)
                finally:
                    ended.set()

        async with asyncio.timeout(60), realm.client(drain_timeout_s=0) as caller:
            async with realm.client(drain_timeout_s=0) as server, AsyncExitStack() as stack:
                call = kind(server, caller, await server.peer_id(), handler, stack)
                if kind is consumer:
                    await call
                    call = asyncio.sleep(0)
                calling = asyncio.create_task(call)
                await began.wait()
                if by_caller:
                    calling.cancel()
                    await ended.wait()
            assert ended.is_set()
            calling.cancel()
            with suppress(asyncio.CancelledError, Dep2pError):
                await calling

    asyncio.run(main())


@pytest.mark.parametrize(
    ("kind", "by_caller"),
    [*((each, False) for each in KINDS), *((each, True) for each in (request, stream, session, session_request))],
)
def test_a_cancelled_handler_can_publish_a_usage_record(kind, by_caller, monkeypatch):
    monkeypatch.setattr("dep2p.client.messages._ABANDONED_S", 0)
    monkeypatch.setattr("dep2p.client.handler_tasks.CLEAN_UP_S", 60)
    monkeypatch.setattr("dep2p.client.background.CLEAN_UP_S", 60)
    published = []

    async def publish(client):
        with anyio.CancelScope(shield=kind in NEED_A_SHIELD):
            await asyncio.sleep(0.01)
            published.append(await client.publish("usage", b"1", on_no_peers="ok"))

    cancel(kind, publish, by_caller=by_caller)
    assert published


@pytest.mark.parametrize("kind", KINDS[1:])
def test_a_clean_up_that_never_ends_does_not_keep_the_client_open(kind, monkeypatch):
    monkeypatch.setattr("dep2p.client.handler_tasks.CLEAN_UP_S", 0.01)
    cancelled = []

    async def hang(_client):
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(True)
            raise

    cancel(kind, hang)
    assert cancelled


async def await_a_cancelled_task():
    task = asyncio.create_task(asyncio.Event().wait())
    task.cancel()
    await task


def serve_sessions(story, handler, on_request=None):
    async def main():
        async with asyncio.timeout(60), MemoryRealm().client(drain_timeout_s=0) as client:
            client.sessions.serve("job", handler, on_request=on_request)
            await client.handlers_ready()
            await story(partial(client.sessions.open, await client.peer_id(), "job"))

    asyncio.run(main())


def test_a_session_handler_that_awaits_a_cancelled_task_fails_only_its_own_session(caplog):
    async def handler(served):
        async for each in served:
            if each.body == b"stray":
                await await_a_cancelled_task()
            await each.respond(b"fine")

    async def story(open_session):
        async with open_session() as bystander:
            with pytest.raises(Dep2pError, match="the handler failed"):
                async with open_session() as failing:
                    with suppress(Dep2pError):
                        await failing.request(b"stray")
                    await failing.receive()
            assert await bystander.request(b"") == b"fine"

    serve_sessions(story, handler)
    assert "the session handler 'job' failed" in caplog.text


def test_a_request_in_a_session_fails_at_once_if_its_handler_awaits_a_cancelled_task():
    async def story(open_session):
        async with open_session() as opened:
            with pytest.raises(HandlerError, match="the handler failed"):
                await opened.request(b"", timeout_s=600)

    serve_sessions(story, lambda served: served.wait_closed(), lambda _request: await_a_cancelled_task())
