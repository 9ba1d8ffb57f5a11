"""What is left of a session that has ended, or that its program has dropped."""

import gc
import queue

import pytest
import trio

from dep2p import Limits, Realm, sync
from dep2p.testing import MemoryRealm


@pytest.mark.parametrize("is_observed", [False, True])
async def test_the_handler_of_an_ended_session_takes_no_mail_of_the_next(autojump_clock, is_observed):
    realm = MemoryRealm()
    post, mailbox = trio.open_memory_channel(10)

    async def mail(session):
        await (await anext(session)).respond(b"welcome")
        async for body in mailbox:
            await session.push(body)

    async with realm.client() as server, realm.client() as user:
        server.sessions.serve("mail", mail)
        await server.handlers_ready()
        peer = await server.peer_id()
        async with user.sessions.open(peer, "mail") as session:
            await session.request(b"login")
            if is_observed:
                assert [each.close_reason for each in server.sessions.served()] == [None]
        await trio.sleep(1)
        async with user.sessions.open(peer, "mail") as session:
            await session.request(b"login")
            await post.send(b"first")
            await post.send(b"second")
            assert (await session.receive()).body == b"first"


@pytest.mark.parametrize("reads_close_reason", [False, True])
async def test_a_handler_keeps_its_work_after_the_last_push_only_if_it_asks(autojump_clock, reads_close_reason):
    """Without asking, it must end at once, or it could take what belongs to the user's next session."""
    realm, marked = MemoryRealm(), []

    async def deliver(session):
        if reads_close_reason:
            assert session.close_reason is None
        await session.push(b"invoice")
        await trio.sleep(2)
        marked.append("sent")

    async with realm.client() as server, realm.client() as user:
        server.sessions.serve("mail", deliver)
        await server.handlers_ready()
        async with user.sessions.open(await server.peer_id(), "mail") as session:
            await session.receive()
        await trio.sleep(10)
    assert marked == ["sent"] * reads_close_reason


async def test_a_dropped_session_gives_up_its_place_and_a_kept_one_does_not(autojump_clock):
    realm = MemoryRealm()

    async def greet(session):
        await session.push(b"hello")
        await session.wait_closed()

    async with realm.client() as server, realm.client(limits=Limits(control_streams_max=16)) as user:
        server.sessions.serve("greet", greet)
        await server.handlers_ready()
        peer = await server.peer_id()
        kept = await user.sessions.start(peer, "greet")
        for _round in range(2):
            for _job in range(10):
                assert (await (await user.sessions.start(peer, "greet")).receive()).body == b"hello"
            gc.collect()
            await trio.sleep(90)
        assert not kept._presence._task.has_ended
        assert (await kept.receive()).body == b"hello"


@pytest.mark.real
def test_a_blocking_handler_that_watches_for_the_end_can_still_make_calls():
    realm, results, listen = Realm.generate("test"), queue.Queue(), ["/ip4/127.0.0.1/tcp/0"]

    def clean_up(session):
        try:
            if session.close_reason is None:
                session.push(b"hello")
            session.wait_closed()
            results.put(type(server.sessions.stats()))
        except BaseException as error:
            results.put(error)
            raise

    with sync.Client.embedded(realm, listen=listen) as server:
        server.sessions.serve("work", clean_up)
        server.handlers_ready()
        with sync.Client.embedded(realm, listen=listen) as user:
            user.join_realm(realm, server.listen_addrs(), wait_s=60)
            with user.sessions.open(server.peer_id(), "work") as session:
                session.receive()
            assert results.get(timeout=60) is list
