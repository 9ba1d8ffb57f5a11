"""A link opens and answers a run of calls in one pass, and each call ends as if its frame had been read alone."""

from collections import Counter
from contextlib import asynccontextmanager
from operator import attrgetter
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from msgspec import msgpack
from trio.testing import wait_all_tasks_blocked

from dep2p.control.link import PublishOp, ReliablePublishOp
from dep2p.daemon.api.link.operation import LinkOperation
from dep2p.daemon.api.link.server import ControlLink, LinkApi
from dep2p.daemon.api.routing import CallJoining
from dep2p.daemon.bounds import ControlBounds
from dep2p.errors import ProtocolError
from dep2p.protocols.wire.frame import FINAL, FrameDecoder, FrameType, encode_frame


class HeldLink:
    """A link and its writer. Its operations reply with their topics once `release` is called."""

    def __init__(self, bounds):
        self.control = SimpleNamespace(bounds=bounds, counts=Counter(), requests=Counter(), link_calls=0, link_bytes=0)
        joining = CallJoining(self._perform, attrgetter("realm", "ttl_s"), self._perform_joined)
        operations = {
            ReliablePublishOp: LinkOperation(("POST", "reliable"), None, self._perform, joining),
            PublishOp: LinkOperation(("POST", "plain"), None, self._perform),
        }
        self.link = ControlLink(LinkApi(self.control, None, operations, None), None, [])
        self.begun, self.frames, self.answers = [], [], None
        self.hung_up, self._released = trio.Event(), trio.Event()

    async def _perform(self, _control, op):
        self.begun.append([op.topic])
        await self._released.wait()
        return op.topic

    async def _perform_joined(self, _control, ops, calls):
        self.begun.append([op.topic for op in ops])
        self.answers = calls
        with trio.CancelScope(shield=True):
            await self._released.wait()
        calls.answer({index: op.topic for index, op in enumerate(ops)})

    def put(self, data):
        self.frames += FrameDecoder(2**24).feed(data)

    put_now = put

    async def written(self):
        pass

    async def feed(self, frames):
        self.link.feed(b"".join(frames))
        await wait_all_tasks_blocked()

    async def release(self):
        self._released.set()
        await wait_all_tasks_blocked()

    def totals(self):
        return self.control.link_calls, self.control.link_bytes, self.link._calls_bytes, self.link._awaited


@asynccontextmanager
async def held_link(**bounds):
    held = HeldLink(ControlBounds(**bounds))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(held.link.serve, held, held.hung_up.wait)
        await wait_all_tasks_blocked()
        held.frames.clear()  # the welcome
        try:
            yield held
        finally:
            await held.release()
        assert held.totals() == (0, 0, 0, 0)
        held.hung_up.set()


def call(number, kind=ReliablePublishOp, body=b"", frame_type=FrameType.REQUEST, **options):
    return encode_frame(frame_type, msgpack.encode(kind(f"t{number}", body, **options)), req_id=number)


def calls(first, last, **options):
    return [call(number, **options) for number in range(first, last + 1)]


def cancel(number):
    return encode_frame(FrameType.CANCEL, b"", req_id=number)


def replies(*numbers):
    return [(FrameType.RESPONSE, FINAL, number, msgpack.encode(f"t{number}")) for number in numbers]


async def outcome(reads, **bounds):
    """Return all that a client, an operation or an operator can see of these reads."""
    async with held_link(**bounds) as held:
        violation = None
        try:
            for data in reads:
                held.link.feed(data)
        except ProtocolError as error:
            violation = str(error)
        await wait_all_tasks_blocked()
        totals = held.totals()
    return violation, totals, held.begun, sorted(held.frames), held.control.requests, held.control.counts


INTRUDERS = {
    "another operation": call(50, PublishOp),
    "other options": call(50, realm="other"),
    "a large call": call(50, body=bytes(70_000)),
    "a cancellation": cancel(4),
    "a call in another type of frame": call(50, frame_type=FrameType.STREAM_DATA),
    "no request id": call(0),
    "an open request id": call(4),
    "a wrong field": call(50, wait="yes"),
    "text that is not UTF-8": call(50).replace(b"t50", b"t\xff0"),
    "no MessagePack": encode_frame(FrameType.REQUEST, b"\xc1", req_id=50),
    "endless nesting": encode_frame(FrameType.REQUEST, b"\x81\xa1x" * 21_000 + b"\x00", req_id=50),
}


@pytest.mark.parametrize("intruder", INTRUDERS)
async def test_a_frame_inside_a_run_has_the_effect_that_it_has_alone(intruder):
    frames = [*calls(1, 5), INTRUDERS[intruder], *calls(6, 10)]
    assert await outcome([b"".join(frames)]) == await outcome(frames)


LIMITS = {
    "calls of a run": (600, 0, {}),
    "bytes of a run": (40, 5_000, {}),
    "calls of a link": (10, 0, {"link_calls_max": 7}),
    "bytes of a link": (40, 5_000, {"link_calls_bytes_max": 160_000, "json_bytes_max": 10_000}),
    "bytes of all links": (10, 1_000, {"connections_max": 1, "json_bytes_max": 6_000}),
}


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_run_meets_a_limit_at_the_same_call_as_single_frames(limit):
    count, size, bounds = LIMITS[limit]
    frames = calls(1, count, body=bytes(size))
    assert await outcome([b"".join(frames)], **bounds) == await outcome(frames, **bounds)


async def test_the_calls_of_other_links_take_room_from_a_run():
    async with held_link(connections_max=2, link_calls_max=10, subscriptions_max=0) as held:
        held.control.link_calls += 15
        await held.feed(calls(1, 7))
        held.control.link_calls -= 15
        refused = {each.req_id: msgpack.decode(each.payload)["code"] for each in held.frames}
        assert refused == {6: "D3008", 7: "D3008"}


async def test_a_run_is_opened_in_one_pass_and_each_call_is_answered_and_counted():
    async with held_link() as held:
        with patch.object(held.link, "_open", wraps=held.link._open) as opened_alone:
            await held.feed(calls(1, 64))
    assert opened_alone.call_count == 2
    assert held.frames == replies(*range(1, 65))
    assert held.control.requests == {("POST", "reliable", 200): 64}


async def test_a_run_begins_between_the_calls_of_other_kinds_around_it():
    async with held_link() as held:
        await held.feed([call(1, PublishOp), *calls(2, 5), call(6, PublishOp)])
    assert held.begun == [["t1"], ["t2", "t3", "t4", "t5"], ["t6"]]


async def test_a_cancelled_call_is_neither_answered_nor_counted_and_frees_its_request_id():
    async with held_link() as held:
        await held.feed([*calls(1, 5), cancel(3)])
        await held.feed([cancel(4), call(4, PublishOp)])
    assert held.begun == [["t1", "t2", "t4", "t5"], ["t4"]]
    assert sorted(held.frames) == replies(1, 2, 4, 5)
    assert held.control.requests == {("POST", "reliable", 200): 3, ("POST", "plain", 200): 1}


async def test_the_work_of_a_run_stops_when_its_other_calls_were_cancelled_and_the_last_is_answered():
    async with held_link() as held:
        await held.feed(calls(1, 4))
        await held.feed([cancel(3), cancel(4)])
        held.answers.answer({0: "t1"})
        assert not held.answers.scope.cancel_called
        held.answers.answer({1: "t2"})
        assert held.answers.scope.cancel_called
    assert held.frames == replies(1, 2)


async def test_a_daemon_that_stops_answers_a_run_before_its_goodbye():
    async with held_link() as held:
        await held.feed(calls(1, 4))
        held.link.end_when_idle()
    *answers, goodbye = held.frames
    assert answers == replies(1, 2, 3, 4)
    assert msgpack.decode(goodbye.payload)["code"] == "D3006"


async def test_a_run_that_ends_after_its_link_sends_nothing():
    async with held_link() as held:
        await held.feed(calls(1, 4))
        held.hung_up.set()
        await wait_all_tasks_blocked()
        held.answers.answer({0: "t1"})
    assert held.frames == []
