"""Calls that are written as for NATS, paho or Celery."""

import functools

import pytest

from dep2p import sync
from dep2p.testing import open_nodes


async def test_an_assigned_callback_gets_a_warning_and_stays_an_attribute(autojump_clock, warned, tmp_path):
    async with open_nodes(1) as (node,):
        with sync.Client(data_dir=tmp_path) as client:
            node.on_message = client.on_connect = client.on_my_event = print
            assert node.on_message is client.on_connect is print
    assert [text.split()[2] for text in warned("registers no callback")] == ["on_message", "on_connect"]


async def test_a_block_still_decorates_a_function_and_warns(autojump_clock, warned):
    async with open_nodes(1) as (node,):

        @node.listen("news")
        async def work():
            return 7

        assert await work() == 7
    assert len(warned("listen('news') is not running")) == 1


@pytest.mark.parametrize("opening", ["node"])
def test_a_handler_that_needs_several_arguments_gets_a_warning(play, warned):
    async def add(x, y):
        return x + y

    async def scale(x, factor=2):
        return x * factor

    @functools.wraps(add)
    async def increment(x):
        return await add(x, 1)

    async def scenario(world):
        for number, handler in enumerate((scale, increment, functools.partial(add, 1), add)):
            assert not warned("gets only one")
            world.peer.on_request(str(number))(handler)

    play(scenario)
    assert len(warned("add() needs 2 arguments")) == 1


def test_retaining_none_gets_a_warning(play, warned):
    async def scenario(world):
        await world.program.publish("door", None, on_no_peers="ok")
        assert not warned("JSON value null")
        await world.program.publish("door", None, retain=True)
        assert [each.body for each in await world.program.retained("door")] == [b"null"]

    play(scenario)
    assert len(warned("JSON value null")) == 1


@pytest.mark.parametrize("opening", ["embedded"])
def test_an_unknown_option_of_a_job_names_the_known_ones(play):
    async def scenario(world):
        with pytest.raises(TypeError, match=r"countdown: its options are .*delay_s"):
            await world.program.queues.publish("jobs", b"", countdown=5)

    play(scenario)


@pytest.mark.parametrize(("socket", "warnings"), [("nats://127.0.0.1:4222", 1), ("control.sock", 0)])
def test_a_url_for_a_socket_gets_a_warning(warned, socket, warnings):
    sync.Client(socket).close()
    assert len(warned("not a URL")) == warnings


@pytest.mark.parametrize("opening", ["node", "embedded"])
def test_a_handler_as_an_argument_names_the_decorator(play):
    async def handle(message):
        pass

    async def scenario(world):
        target = world.program.target
        with pytest.raises(TypeError, match=r"@client\.on_message"):
            target.subscribe("news", handle)
        with pytest.raises(TypeError, match=r"cb, queue: .*@client\.on_message.*group="):
            target.subscribe("news", cb=handle, queue="workers")
        with pytest.raises(TypeError, match=r"@\w+\.on_request\("):
            target.on_request(handle)

    play(scenario)
