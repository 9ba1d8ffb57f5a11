"""Handlers that pass requests on to a program."""

import trio

from dep2p.node.messaging.context import MessageCall
from dep2p.node.messaging.handlers import ForwardingHandler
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
