"""Sessions that the program opens, and sessions that it serves."""

import contextlib
import math

import trio

from dep2p import Dep2pError, HandlerError, Identity, SessionClosedError
from tests.kinds.openings.scenarios.table import all_of, gives, name_of, ready, result_of

RESUME_TIMEOUT_S = 300
TIMEOUT_MAX_S = 3_600


def serve(node, pushes=0, *, stays=True):
    """Serve ``work``: push some numbers, and answer each request after as many seconds as it says."""
    sessions = []

    async def push(session):
        sessions.append(session)
        for number in range(pushes):
            await session.push(b"%d" % number)
        if stays:
            await session.wait_closed()

    async def answer(request):
        await trio.sleep(float(request.body))
        return request.session.body

    node.sessions.serve("work", push, on_request=answer)
    return sessions


def opened(world, **options):
    return world.program.sessions.open(world.peer.peer_id, "work", b"room", **options)


# The program opens a session


@gives((True, 1))
async def reader_works_through_a_backlog(world, wait_s):
    sessions, seen = serve(world.peer, 300, stays=False), []
    async with opened(world) as session:
        async for push in session:
            seen.append(int(push.body))
            await trio.sleep(wait_s / 256)
    return seen == list(range(300)), len(sessions)


@gives(([b"0", b"1", b"2"], 1))
async def reader_begins_late(world, wait_s):
    sessions = serve(world.peer, 3, stays=False)
    async with opened(world) as session:
        await trio.sleep(wait_s)
        return [push.body async for push in session], len(sessions)


@gives((b"late", 1))
async def reader_waits_for_a_quiet_server(world, wait_s):
    sessions = serve(world.peer)

    async def push():
        await trio.sleep(wait_s)
        await sessions[0].push(b"late")

    async with opened(world) as session:
        world.nursery.start_soon(push)
        return (await session.receive()).body, len(sessions)


@gives((b"room", 1))
async def request_waits_without_a_reader(world, wait_s):
    sessions, work_s = serve(world.peer), min(wait_s, TIMEOUT_MAX_S - 10)
    async with opened(world) as session:
        return await session.request(b"%d" % work_s, timeout_s=work_s + 10), len(sessions)


@gives((b"room", 1))
async def requests_pause(world, wait_s):
    sessions = serve(world.peer)
    async with opened(world) as session:
        await session.request(b"0")
        await trio.sleep(wait_s)
        return await session.request(b"0"), len(sessions)


@gives(("RequestTimeoutError", b"room"))
async def request_times_out_and_the_session_goes_on(world, wait_s):
    serve(world.peer)
    async with opened(world) as session:
        late = await result_of(session.request(b"inf", timeout_s=min(wait_s, TIMEOUT_MAX_S)))
        return late, await session.request(b"0")


@gives(lambda wait_s: (b"1" if wait_s < RESUME_TIMEOUT_S else "SessionResetError", {b"room"}))
async def token_resumes_after_a_detach(world, wait_s):
    sessions = serve(world.peer, 3)
    async with opened(world) as session:
        await session.receive()
        await session.handled()
        token = await session.detach()
    await trio.sleep(wait_s)
    async with opened(world, token=token) as session:
        push = await result_of(session.receive())
    return getattr(push, "body", push), {each.body for each in sessions}


@gives((b"1", False))
async def block_raises_and_leaves_the_session_to_its_token(world):
    sessions = serve(world.peer, 3)
    with contextlib.suppress(ZeroDivisionError):
        async with opened(world) as session:
            await session.receive()
            await session.receive()
            token = session.token
            raise ZeroDivisionError
    await trio.sleep(100)
    is_attached = sessions[0].is_attached
    async with opened(world, token=token) as session:
        return (await session.receive()).body, is_attached


@gives(([b"0"], "SessionFailedError", 1))
async def handler_of_the_server_fails(world, wait_s):
    sessions = serve(world.peer, 1)
    async with opened(world) as session:
        seen = [(await session.receive()).body]
        sessions[0].end("the database is gone")
        await trio.sleep(min(wait_s, 50))
        end = await result_of(session.receive())
    await trio.sleep(wait_s)
    return seen, end, len(sessions)


@gives((["SessionFailedError"] * 3, 1), of_clients=(["SessionFailedError", "SessionResetError", b"0"], 2))
async def reader_goes_on_after_a_failure(world):
    async def next_body():
        return (await session.receive()).body

    sessions = serve(world.peer, 1)
    async with opened(world) as session:
        await session.receive()
        sessions[0].end("the database is gone")
        await trio.sleep(5)
        return [await result_of(next_body()) for _ in range(3)], len(sessions)


@gives((None, None, "SessionClosedError", 1))
async def server_ends_the_session(world):
    sessions = serve(world.peer, stays=False)
    async with opened(world) as session:
        return await session.receive(), await session.receive(), await result_of(session.request(b"0")), len(sessions)


@gives(lambda wait_s: ("SessionResetError" if wait_s < RESUME_TIMEOUT_S else "SessionFailedError", {b"room"}))
async def server_crashes_and_starts_again(world, wait_s):
    identity = Identity.generate()
    async with contextlib.AsyncExitStack() as stack:
        with trio.CancelScope() as crash:
            async with world.member(identity) as server:
                first = serve(server, 1)
                session = await world.program.sessions.start(identity.peer_id, "work", b"room")
                await session.receive()
                world.network.find(identity.peer_id).kill()
                crash.cancel()
        await trio.sleep(wait_s)
        second = serve(await stack.enter_async_context(world.member(identity)), 1)
        end = await result_of(session.receive())
        await session.aclose()
    return end, {each.body for each in first + second}


@gives(("NoHandlerError", "SessionTokenError"))
async def opening_is_refused(world):
    start, peer = world.program.sessions.start, world.peer.peer_id
    return await result_of(start(peer, "work")), await result_of(start(peer, "work", token="none"))


# The program serves sessions


async def served(world, handler, **options):
    await world.program.sessions.serve("work", handler, **options)
    await ready(world)
    return await world.peer.sessions.start(world.me, "work", b"room")


async def stay(session):
    await session.wait_closed()


@gives([b"room", b"late"])
async def handler_pauses_between_pushes(world, wait_s):
    async def push(session):
        await session.push(session.body)
        await trio.sleep(wait_s)
        await session.push(b"late")

    return [each.body for each in await all_of(await served(world, push))]


@gives(40)
async def pushes_wait_for_a_slow_reader(world, wait_s):
    async def push(session):
        for _ in range(40):
            await session.push(bytes(1_000_000))

    session = await served(world, push)
    await trio.sleep(wait_s)
    return len(await all_of(session))


@gives(b"late")
async def handler_answers_late(world, wait_s):
    async def answer(_request):
        await trio.sleep(wait_s)
        return b"late"

    session = await served(world, stay, on_request=answer)
    return await session.request(b"", timeout_s=wait_s + 10)


@gives([True, b""])
async def answer_is_too_large(world):
    async def answer(request):
        return request.body * 2_000_000

    session = await served(world, stay, on_request=answer)
    try:
        await session.request(b"x")
    except HandlerError as error:
        return ["the answer is too large" in str(error), await session.request(b"")]


async def end_of_pushes(world, leave, pause_s, *, watches=False):
    """Return the error that a handler's pushes end with."""
    ends = []

    async def push(session):
        if watches:
            assert session.close_reason is None
        try:
            while True:
                await session.push(b"price")
                await trio.sleep(pause_s)
        except Dep2pError as error:
            ends.append(error)
            raise

    session = await served(world, push)
    await session.receive()
    await leave(session)
    await trio.sleep(RESUME_TIMEOUT_S + 60)
    return ends


@gives([True])
async def client_closes_during_a_push(world):
    return [
        isinstance(each, SessionClosedError)
        for each in await end_of_pushes(world, lambda session: session.aclose(), 0.001, watches=True)
    ]


@gives(["SessionFailedError"])
async def client_stays_away_from_a_watching_handler(world):
    ends = await end_of_pushes(world, lambda session: session.detach(), 2, watches=True)
    return list(map(name_of, ends))


@gives(["SessionFailedError"], of_clients=[], of_blocking=["SessionFailedError"])
async def client_stays_away(world):
    return list(map(name_of, await end_of_pushes(world, lambda session: session.detach(), 2)))


@gives(["cleaned up"])
async def handler_goes_on_after_the_close(world, wait_s):
    steps = []

    async def clean_up(session):
        await session.wait_closed()
        await trio.sleep(1)
        await session.end()
        steps.append("cleaned up")

    session = await served(world, clean_up)
    await trio.sleep(wait_s)
    await session.aclose()
    await trio.sleep(10)
    return steps


@gives(["cancelled"], of_blocking=[])
async def handler_never_notices_the_close(world):
    steps = []

    async def sleep(_session):
        try:
            await trio.sleep(math.inf)
        finally:
            steps.append("cancelled")

    await (await served(world, sleep)).aclose()
    await trio.sleep(10)
    return steps.copy()


@gives(["cancelled"], of_blocking=[])
async def client_gives_a_request_up(world):
    steps = []

    async def answer(_request):
        try:
            await trio.sleep(math.inf)
        finally:
            steps.append("cancelled")

    session = await served(world, stay, on_request=answer)
    with trio.move_on_after(5):
        await session.request(b"", timeout_s=600)
    await trio.sleep(1)
    return steps.copy()


@gives(("HandlerError", "SessionFailedError"))
async def handlers_raise(world):
    async def refuse(_session_or_request):
        raise HandlerError("no such room")

    async def refuse_later(session):
        await trio.sleep(5)
        await refuse(session)

    session = await served(world, refuse_later, on_request=refuse)
    return await result_of(session.request(b"")), await result_of(session.receive())


@gives(["SessionFailedError"], of_clients=[[]])
async def loop_over_requests_meets_a_client_that_stays_away(world):
    ends = []

    async def answer_all(session):
        await session.push(b"unread")
        ends.append(await result_of(all_of(session)))

    await (await served(world, answer_all)).detach()
    await trio.sleep(RESUME_TIMEOUT_S + 60)
    return ends
