"""A handler's declaration can run twice, as a notebook's cell does."""

from unittest.mock import patch

import pytest
import trio

from dep2p.calls.handler_names import HandlerName
from tests.kinds.openings.world import covers, until


async def declare(program, kind, name, handler, **options):
    await (await getattr(program, f"on_{kind}")(name, **options))(handler)
    await program.handlers_ready()


def answering(text):
    async def answer(_request):
        await trio.lowlevel.checkpoint()
        return text

    return answer


def noting(seen, label):
    async def note(message):
        seen.append((label, message.body))

    return note


@covers(Node="on_request")
async def test_a_second_handler_is_refused_at_the_decorator_unless_it_replaces_the_first(program, me, opening):
    plain, group, newer = {}, {"group": "g"}, {"group": "g", "version": "2"}
    for number, (first, second) in enumerate([(plain, plain), (plain, group), (group, plain), (group, newer)]):
        name = f"twice-{number}"
        await declare(program, "request", name, answering(b"old"), **first)
        with pytest.raises(ValueError, match="replace=True") as refused:
            await declare(program, "request", name, answering(b"new"), **second)
        assert opening == "node" or refused.value.code == "D5012"
        assert await program.request(me, name, b"") == b"old"
        await declare(program, "request", name, answering(b"new"), replace=True, **second)
        assert await program.request(me, name, b"") == b"new"


@covers(Node="on_request")
async def test_handlers_of_a_group_share_until_one_replaces_them_all(program, me):
    for text in (b"a", b"b"):
        await declare(program, "request", "shared", answering(text), group="g")
    assert {await program.request(me, "shared", b"") for _ in range(6)} == {b"a", b"b"}
    await declare(program, "request", "shared", answering(b"c"), group="g", replace=True)
    assert {await program.request(me, "shared", b"") for _ in range(6)} == {b"c"}


@covers(Node="on_request")
async def test_a_replaced_handler_finishes_the_request_that_it_has(program, me):
    began, may_end = trio.Event(), trio.Event()

    async def slow(_request):
        began.set()
        await may_end.wait()
        return b"old"

    async def ask():
        assert await program.request(me, "busy", b"") == b"old"

    await declare(program, "request", "busy", slow, replace=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await began.wait()
        await declare(program, "request", "busy", answering(b"new"), replace=True)
        assert await program.request(me, "busy", b"") == b"new"
        may_end.set()


@covers(Node="on_notify on_stream on_message")
async def test_each_kind_of_handler_is_replaced_and_leaves_the_other_kinds_alone(program, me):
    seen = []
    for label in ("first", "second", "third"):
        for kind in ("notify", "stream", "message"):
            await (await getattr(program, f"on_{kind}")("kinds", replace=True))(noting(seen, label))
    await program.handlers_ready()
    await program.notify(me, "kinds", b"notify")
    assert (await program.publish("kinds", b"message")).local_subscriptions == 1
    async with program.stream(me, "kinds", b"stream"):
        await until(lambda: len(seen) >= 3)
    assert sorted(seen) == [("third", b"message"), ("third", b"notify"), ("third", b"stream")]


@covers(Node="on_message")
async def test_a_replaced_topic_handler_leaves_no_backlog_for_its_successors(program, me, peer):
    seen = []
    for count in (1, 2, 3, 4):
        await declare(program, "message", "cell", noting(seen, count), replace=True)
        await (await peer.publish_reliably("cell", str(count), critical_peers=[me])).wait()
        await until(lambda: len(seen), count.__le__)
    assert seen == [(1, b"1"), (2, b"2"), (3, b"3"), (4, b"4")]


@covers(Node="on_message")
async def test_a_durable_handler_continues_where_the_one_with_its_name_stopped(program):
    seen, other = [], []
    await (await program.queues.of()).create("edits", {"capture": "edits.>"})
    await declare(program, "message", "edits.>", noting(other, "other"), durable="other")
    for count, replace in enumerate((False, False, True), start=1):
        await declare(program, "message", "edits.>", noting(seen, count), durable="mine", replace=replace)
        await program.publish_reliably("edits.a", str(count))
        await until(lambda: min(len(seen), len(other)), count.__le__)
    assert seen == [(1, b"1"), (2, b"2"), (3, b"3")]


@covers(Node="on_message")
async def test_a_new_handler_is_compared_only_with_its_namesakes(program):
    with patch.object(HandlerName, "replaces", autospec=True, side_effect=HandlerName.replaces) as compared:
        for kind in ("notify", "message"):
            for number in (0, 1, 2, 0):
                await declare(program, kind, f"{kind}-of-device-{number}", noting([], ""), replace=True)
    assert compared.call_count == 2
