"""Handlers that pass requests on to a program."""

import trio

from dep2p.errors import HandlerError
from dep2p.node.messaging.context import MessageCall
from dep2p.node.messaging.handlers import ForwardingHandler, HandlerGoneError
from dep2p.node.messaging.offered_services import OfferedService
from dep2p.protocols.realm.statement import ServiceOffer
from tests.node.messaging.nodes import quietly, sides


class Program(ForwardingHandler):
    def __init__(self):
        self.seen = {}

    def forward(self, request, on_answer, is_alone):
        self.seen[request.body] = on_answer
        return lambda: None


async def test_a_request_that_arrives_with_its_cancellation_is_not_passed_on(autojump_clock):
    async with sides() as (a, b):
        program, answers = Program(), []
        b.messaging.on_request("work", program)
        await quietly(a, b, "opens-the-link")
        a.messaging.begin_request(b.peer, MessageCall("work", b"wanted"), answers.append)
        withdraw = a.messaging.begin_request(b.peer, MessageCall("work", b"unwanted"), answers.append)
        withdraw()
        await trio.sleep(1)
        assert list(program.seen) == [b"wanted"]
        program.seen[b"wanted"](b"done")
        await trio.sleep(1)
        assert answers == [b"done"]


async def test_a_service_moves_a_request_to_its_next_program_only_if_that_is_safe(autojump_clock):
    async with sides() as (a, b):
        programs, answers = [Program(), Program(), Program()], []
        for program in programs:
            b.messaging.on_request("work", program, service=OfferedService(ServiceOffer("work", "workers")))
        await quietly(a, b, "opens-the-link")
        a.messaging.begin_request(b.peer, MessageCall("work", b"moved"), answers.append)
        withdraw = a.messaging.begin_request(b.peer, MessageCall("work", b"withdrawn"), answers.append)
        await trio.sleep(1)
        withdraw()
        programs[0].seen[b"moved"](HandlerGoneError("gone", has_begun=False))
        await trio.sleep(1)
        programs[2].seen[b"moved"](HandlerGoneError("gone", has_begun=True))
        a.messaging.begin_request(b.peer, MessageCall("work", b"answered"), answers.append)
        await trio.sleep(1)
        programs[1].seen[b"answered"](b"done")
        await trio.sleep(1)
        assert [type(answers[0]), *answers[1:]] == [HandlerError, b"done"]
        assert list(programs[1].seen) == [b"withdrawn", b"answered"]
        (info,) = b.messaging.offered.infos()
        assert (info.programs, info.requests, info.errors, info.in_flight) == (1, 4, 2, 0)
