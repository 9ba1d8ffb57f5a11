"""The requests and answers of an embedded asyncio program pass no link, and mean the same as those that do."""

import asyncio
import gc
import logging
from contextlib import asynccontextmanager
from enum import Enum
from functools import partial

import pytest

from dep2p import HandlerError, Limits, MessageTooLargeError, RequestTimeoutError, Response
from dep2p.client import ControlError, DaemonUnreachableError
from dep2p.client.link import shell
from dep2p.daemon.api.link.server import ControlLink
from dep2p.daemon.api.resources.subscriptions import LineQueue
from dep2p.embedded.guest import Guest
from dep2p.node.messaging.service import Messaging
from dep2p.testing.memory_realm import MemoryRealm

pytestmark = pytest.mark.parametrize("run", ["asyncio", "asyncio-plain-guest"], indirect=True)


class Pair:
    def __init__(self, server, client, peer):
        self.server, self.client, self.peer = server, client, peer
        self.begun, self.released = asyncio.Event(), asyncio.Event()
        self.seen = []
        server.on_request("work", group="workers")(self.handle)

    async def handle(self, request):
        self.seen.append(request.body)
        if request.body == b"fail":
            raise HandlerError("out of stock")
        if request.body == b"bad header":
            return Response(b"", {"unit": 1.5})
        if request.body == b"hang":
            self.begun.set()
            await self.released.wait()
        return request.body

    def ask(self, body, **options):
        return self.client.request(self.peer, "work", body, **options)

    @property
    def control(self):
        return self.client._transport.direct._control


@asynccontextmanager
async def pair(**options):
    realm = MemoryRealm()
    async with realm.client() as server, realm.client(**options) as client:
        made = Pair(server, client, await server.peer_id())
        await server.handlers_ready()
        await client.request_any("work", b"")  # opens the link between the nodes
        made.seen.clear()
        try:
            yield made
        finally:
            made.released.set()


def test_requests_and_answers_pass_no_link_and_are_counted(run, monkeypatch):
    async def main():
        async with pair() as two:
            with monkeypatch.context() as patch:
                patch.setattr(ControlLink, "feed", lambda *_: pytest.fail("a frame"))
                patch.setattr(LineQueue, "offer", lambda *_, **__: pytest.fail("a line"))
                assert await two.ask(b"a", headers={"unit": "m"}) == b"a"
                assert await two.client.request_any("work", b"b" * 10_000) == b"b" * 10_000
                with pytest.raises(HandlerError, match="out of stock"):
                    await two.ask(b"fail")
            counts = {key[1:]: count for key, count in two.control.requests.items() if key[1].endswith("/requests")}
            assert counts == {
                ("/v1/requests", 200): 1,
                ("/v1/requests", 502): 1,
                ("/v1/services/{name}/requests", 200): 2,
            }
            assert two.server._transport.direct._control.requests["POST", "/v1/replies/{id}", 200] == 4

    run(main)


def test_a_request_does_not_overtake_one_that_waits_for_the_links_next_write(run, monkeypatch):
    async def main():
        async with pair() as two:
            direct = two.client._transport.direct
            request = direct.request
            monkeypatch.setattr(direct, "request", lambda op, link: None if op.body == b"2" else request(op, link))
            await asyncio.gather(*[two.ask(b"%d" % number) for number in range(5)])
            assert two.seen == [b"0", b"1", b"2", b"3", b"4"]

    run(main)


def test_a_link_is_not_idle_while_a_request_holds_a_place_in_it(run, monkeypatch):
    """A new link would not count the open requests, and so admit more than the peer runs."""

    async def main():
        async with pair() as two:
            link = two.client._transport._link
            asked = asyncio.create_task(two.ask(b"hang"))
            await two.begun.wait()
            with monkeypatch.context() as patch:
                patch.setattr(shell, "IDLE_S", 0.0)
                await link.check()
                assert link.takes_calls
                two.released.set()
                await asked
                await link.check()
                assert not link.takes_calls

    run(main)


def test_wrong_calls_and_answers_fail_as_on_the_link(run, caplog):
    async def main():
        async with pair(limits=Limits(message_bytes_max=100_000)) as two:
            with pytest.raises(MessageTooLargeError):
                await two.ask(bytes(100_001))
            with pytest.raises(ControlError, match="not valid Unicode"):
                await two.ask(b"", headers={"unit": "\ud800"})
            with caplog.at_level(logging.WARNING), pytest.raises(HandlerError, match="the handler failed"):
                await two.ask(b"bad header")
            assert "the daemon refused an answer" in caplog.text
            assert two.client._transport._link.core.awaited == 0

    run(main)


def test_the_node_gets_plain_texts_for_members_of_enums(run, monkeypatch):
    class Word(str, Enum):  # noqa: UP042
        WORK = "work"

    async def main():
        async with pair() as two:
            calls, begin = [], Messaging.begin_request
            monkeypatch.setattr(Messaging, "begin_request", lambda *given: calls.append(given[2]) or begin(*given))
            assert await two.client.request(two.peer, Word.WORK, b"a", headers={"kind": Word.WORK}) == b"a"
            assert [(type(each.name), type(each.headers["kind"])) for each in calls] == [(str, str)]

    run(main)


def test_requests_leave_no_reference_cycles(run):
    async def main():
        async with pair() as two:
            gc.collect()
            gc.disable()
            try:
                for _ in range(200):
                    await two.client.request_any("work", b"")
                    await two.ask(b"")
                assert gc.collect() < 200
            finally:
                gc.enable()

    run(main)


def test_a_deadline_that_a_request_sets_reaches_the_event_loop(run, monkeypatch):
    async def main():
        async with pair() as two:
            guest = two.client._transport.direct._guest
            assert isinstance(guest, Guest)
            while guest._will_run:  # noqa: ASYNC110
                await asyncio.sleep(0)
            if guest._scheduler is not None:
                for has_work in False, True:
                    guest.expect_no_work()
                    if has_work:
                        two.control.node.messaging(None)._context.timer.schedule(0.0)
                    assert guest.run_soon_if_needed() == has_work
            with pytest.raises(RequestTimeoutError):
                await two.ask(b"hang", timeout_s=0.01)

    run(main)


def test_the_end_of_the_block_waits_for_a_request_and_then_refuses_others(run):
    async def main():
        realm = MemoryRealm()
        async with realm.client() as server:
            async with realm.client() as client:
                two = Pair(server, client, await server.peer_id())
                await server.handlers_ready()
                await two.ask(b"")
                asked = asyncio.create_task(two.ask(b"hang"))
                await two.begun.wait()

                async def release_in_drain():
                    while two.control.lifecycle.state == "running":  # noqa: ASYNC110
                        await asyncio.sleep(0)
                    try:
                        with pytest.raises(ControlError, match="draining"):
                            await two.ask(b"")
                    finally:
                        two.released.set()

                releasing = asyncio.create_task(release_in_drain())
            await releasing
            assert await asked == b"hang"
            with pytest.raises(DaemonUnreachableError, match="closed"):
                await two.ask(b"")

    run(main)


def test_a_block_that_fails_ends_the_requests_of_other_tasks(run):
    async def main():
        with pytest.raises(ZeroDivisionError):
            async with pair() as two:
                asked = asyncio.create_task(two.ask(b"hang", timeout_s=600))
                await two.begun.wait()
                two.released = asyncio.Event()
                raise ZeroDivisionError
        with pytest.raises(DaemonUnreachableError):
            await asked

    run(main)


@pytest.mark.parametrize("is_any", [False, True])
def test_a_request_that_times_out_behind_a_full_link_raises_a_timeout(run, is_any):
    async def main():
        async with pair() as both:
            core = both.client._transport._link.core
            core.pause(True)  # as if earlier calls had filled it
            ask = partial(both.client.request_any, "work") if is_any else both.ask
            with pytest.raises(RequestTimeoutError, match="earlier calls") as late:
                await ask(b"x", timeout_s=0.05)
            core.pause(False)
            assert late.value.is_unsent and not both.seen

    run(main)
