"""A client's session lasts as long as its program, through faults of its daemon and of its connection to it."""

import contextlib
import logging
import re
from pathlib import Path

import pytest
import trio

from dep2p import SessionClosedError, SessionFailedError, SessionNotFoundError, SessionResetError
from dep2p.client import ControlError
from tests.kinds.openings.scenarios.sessions import opened, serve
from tests.kinds.openings.virtual_world import VirtualDaemon, virtual_world
from tests.node.realm.realm_nodes import until


def logged(caplog):
    return [each for each in caplog.records if each.name == "dep2p.client" and each.levelno >= logging.WARNING]


async def fault(world, kind):
    if kind == "cut":
        world.daemon.is_reachable = False
        world.daemon.cut_links()
    else:
        await (world.daemon.kill() if kind == "kill" else world.daemon.stop())
    await trio.sleep(10)
    if kind != "cut":
        await world.daemon.start(*world.peer.listen_addrs())
    world.daemon.is_reachable = True


@pytest.mark.parametrize("kind", ["cut", "kill", "stop"])
async def test_a_busy_reader_gets_each_push_once_through_a_fault_of_its_daemon(autojump_clock, kind):
    async with virtual_world("daemon") as world:
        sessions, seen = serve(world.peer, 300, stays=False), []
        async with opened(world) as session:
            async for push in session:
                seen.append(int(push.body))
                if len(seen) == 10:  # the rest of its batch takes longer than the server would wait
                    world.nursery.start_soon(fault, world, kind)
                await trio.sleep(2)
    assert seen == list(range(300)) and len(sessions) == 1


@pytest.mark.parametrize("kind", ["cut", "kill", "stop"])
async def test_a_waiting_reader_and_its_presence_resume_the_session_once(autojump_clock, kind):
    async with virtual_world("daemon") as world:
        sessions = serve(world.peer)

        async def push_later():
            await trio.sleep(1)
            await fault(world, kind)
            await trio.sleep(100)
            await sessions[0].push(b"after")

        async with opened(world) as session:
            world.nursery.start_soon(push_later)
            with trio.fail_after(300):
                assert (await session.receive()).body == b"after"
            assert sessions[0].core.resumes == (kind != "cut")
            await trio.sleep(600)
            assert await session.request(b"0") == b"room" and len(sessions) == 1


async def test_a_session_that_is_opened_again_has_its_body_and_no_restart_is_claimed(autojump_clock, caplog):
    async with virtual_world("daemon") as world:
        sessions = serve(world.peer, 1)
        async with opened(world) as session:
            session.target._presence.end()  # as beside an older daemon
            await trio.sleep(600)
            with pytest.raises(SessionResetError):
                await session.receive()
    assert [each.body for each in sessions] == [b"room", b"room"]
    assert "does not have the session" in caplog.text and "has restarted" not in caplog.text


async def test_the_session_of_a_program_that_has_died_ends(autojump_clock):
    async with virtual_world("daemon") as world:
        sessions = serve(world.peer, 1)
        _kept = await world.program.sessions.start(world.peer.peer_id, "work")
        await trio.sleep(600)
        assert sessions[0].is_attached
        world.daemon.is_reachable = False
        world.daemon.cut_links()
        await trio.sleep(70)
        assert not sessions[0].is_attached
        await sessions[0].wait_closed()


async def test_plain_http_keeps_its_session_during_a_request_and_for_a_minute_after_it(autojump_clock):
    async with virtual_world("daemon") as world:
        sessions, registry = serve(world.peer), world.daemon.control.sessions
        session = await registry.open(world.peer.peer_id, "work", b"room", None, None)
        assert (await registry.ask(session.id, b"200", 300, 0)).data == b"room"
        await trio.sleep(50)
        assert sessions[0].is_attached
        await trio.sleep(20)
        assert not sessions[0].is_attached


async def test_a_program_whose_session_was_taken_over_leaves_it_to_the_other(autojump_clock):
    async with virtual_world("daemon") as world, world.daemon.client() as other:
        sessions = serve(world.peer, 2)
        first = await world.program.sessions.start(world.peer.peer_id, "work", b"room")
        await trio.sleep(1)
        async with other.sessions.open(world.peer.peer_id, "work", token=first.token) as second:
            await trio.sleep(1)
            for call in (first.receive, lambda: first.request(b"0")):
                with pytest.raises(ControlError, match="another program has resumed"):
                    await call()
            await first.aclose()
            await trio.sleep(600)
            assert (await second.receive()).body == b"0" and len(sessions) == 1


async def test_a_session_has_few_presences_and_they_are_no_subscriptions(autojump_clock):
    async with virtual_world("daemon") as world, contextlib.AsyncExitStack() as stack:
        serve(world.peer)
        session = await stack.enter_async_context(opened(world))
        transport, path = world.program.target._transport, f"/v1/sessions/{session.id}/presence"
        oldest, *_ = [await stack.enter_async_context(transport.lines("GET", path)) for _ in range(6)]
        with pytest.raises(StopAsyncIteration):
            await oldest.next_line()
        assert not world.daemon.control.subscriptions.by_kind()


async def test_the_stream_of_a_program_that_has_died_after_its_upload_ends(autojump_clock):
    async with virtual_world("daemon") as world:
        world.peer.on_stream("work")(hold)
        async with world.program.stream(world.peer.peer_id, "work") as stream:
            await stream.send_eof()
            await trio.sleep(200)
            assert len(world.daemon.control.streams) == 1
            world.daemon.is_reachable = False
            world.daemon.cut_links()
            await trio.sleep(70)
            assert not len(world.daemon.control.streams)


async def hold(_stream):
    await trio.sleep(300)


@pytest.mark.parametrize("work", ["pushes", "pushes in tasks", "makes other calls", "returns", "answers"])
async def test_a_server_logs_one_line_when_its_daemon_is_killed_and_serves_again(autojump_clock, work, caplog):
    async with virtual_world("daemon") as world:
        client, killed = world.program.target, trio.Event()

        async def push(session):
            while True:
                await (client.status() if work == "makes other calls" else session.push(b"price"))
                await trio.sleep(0.5)

        async def feed(session):
            await session.push(b"first")
            if work in ("returns", "answers"):
                await (killed.wait() if work == "returns" else session.wait_closed())
            elif work == "pushes in tasks":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(push, session)
            else:
                await push(session)

        async def answer(request):
            await push(request.session)

        async def ask(session):
            with contextlib.suppress(Exception):
                await session.request(b"")

        client.sessions.serve("work", feed, on_request=answer)
        await client.handlers_ready()
        session = await world.peer.sessions.start(world.me, "work")
        if work == "answers":
            world.nursery.start_soon(ask, session)
        await trio.sleep(3)
        killed.set()
        await world.daemon.kill()
        await trio.sleep(20)
        assert [each.getMessage().partition(" at ")[0] for each in logged(caplog)] == ["waiting for the daemon"]
        await world.daemon.start(*world.peer.listen_addrs())
        await trio.sleep(20)
        async with world.peer.sessions.open(world.me, "work") as again:
            assert (await again.receive()).body == b"first"


async def test_a_handler_that_fails_by_the_end_of_another_session_is_logged(autojump_clock, caplog):
    async with virtual_world("daemon") as world:

        async def fail(_session):
            raise SessionClosedError("of another session")

        world.program.target.sessions.serve("work", fail)
        await world.program.handlers_ready()
        with pytest.raises(SessionFailedError, match="the handler failed"):
            async with world.peer.sessions.open(world.me, "work") as session:
                await session.receive()
    assert [each.exc_info[0] for each in logged(caplog)] == [SessionClosedError]


async def test_a_push_into_a_forgotten_session_raises_both_classes_that_programs_catch(autojump_clock):
    async with virtual_world("daemon") as world, world.program.target.sessions.accept("work") as sessions:
        await (await world.peer.sessions.start(world.me, "work")).aclose()
        session = await anext(sessions)
        await trio.sleep(10)
        with pytest.raises(SessionClosedError) as raised:
            await session.push(b"late")
        assert isinstance(raised.value, SessionNotFoundError) and not isinstance(raised.value, SessionFailedError)


@pytest.mark.parametrize("opening", ["node", "daemon", "embedded"])
async def test_the_reader_of_the_manual_survives_a_deploy_a_stop_and_a_crash(autojump_clock, opening):
    page = (Path(__file__).parents[3] / "docs/howto/sessions.md").read_text()
    [code] = [each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "def follow" in each]
    exec(code, names := {})
    names["asyncio"] = trio  # for its `sleep`
    async with virtual_world(opening) as world:
        server, seen = VirtualDaemon(world.realm, world.network, world.nursery), []

        async def run_program(version):
            async def feed(session):
                await session.push(version)
                await session.wait_closed()

            async with server.client() as client:
                client.sessions.serve("prices", feed)
                await world.program.connect((await client.listen_addrs())[0])
                await until(lambda: version in seen, timeout_s=120)
                if version == b"stopped":
                    await server.kill()

        await server.start()
        async with trio.open_nursery() as reader:
            reader.start_soon(names["follow"], world.program.target, server.control.node.peer_id, seen.append)
            await run_program(b"first")
            await trio.sleep(20)
            await run_program(b"deployed")
            await server.stop()
            await trio.sleep(20)
            await server.start()
            await run_program(b"stopped")
            await trio.sleep(20)
            await server.start()
            await run_program(b"crashed")
            reader.cancel_scope.cancel()
    assert seen == [b"first", b"deployed", b"stopped", b"crashed"]


async def test_a_failure_is_known_as_one_beside_a_daemon_that_does_not_say_so(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.daemon.problems.SessionFailedError", ())
    async with virtual_world("daemon") as world:
        sessions = serve(world.peer)
        async with opened(world) as session:
            sessions[0].end("the database is gone")
            with pytest.raises(SessionFailedError, match="the database is gone"):
                await session.receive()
