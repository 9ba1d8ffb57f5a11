"""The end of a producer's block raises the failures for which nobody has waited."""

import pytest
import trio

from dep2p.errors import MessageTooLargeError, StreamClosedError
from tests.node.queues.nodes import queue_sides

LARGE = b"x" * 200


@pytest.fixture
async def queues(autojump_clock):
    async with queue_sides(1) as [side]:
        await side.queues.create("jobs", {"message_bytes_max": 100, "items_max": 1})
        yield side.queues


async def test_the_block_raises_the_first_unseen_failure_and_counts_the_others(queues, caplog, autojump_clock):
    with pytest.raises(MessageTooLargeError) as raised:
        async with queues.producer("jobs") as producer:
            for _ in range(2):
                await producer.send(LARGE)
            await trio.sleep(61)
            await producer.send(b"fits")
    assert raised.value.__notes__ == ["2 of the messages that were sent to 'jobs' have failed"]
    assert "2 messages sent to 'jobs' have failed" in caplog.text


async def test_the_block_raises_for_a_message_that_is_left_unsent(queues, autojump_clock):
    with pytest.raises(StreamClosedError, match="may or may not"):
        async with queues.producer("jobs", order="strict", close_timeout_s=1) as producer:
            for _ in range(2):
                await producer.send(b"job", key="k")


async def test_the_block_ends_quietly_after_failures_that_the_program_has_seen(queues, autojump_clock):
    async with queues.producer("jobs") as producer:
        with pytest.raises(MessageTooLargeError):
            await producer.publish(LARGE)
        late = await producer.send(LARGE)
        await producer.publish(b"fits")
        with pytest.raises(MessageTooLargeError):
            await late.wait()
        with pytest.raises(TimeoutError):
            await producer.publish(b"no room", timeout_s=1)


async def test_an_error_of_the_block_itself_comes_first(queues, autojump_clock):
    with pytest.raises(KeyError):
        async with queues.producer("jobs") as producer:
            await producer.send(LARGE)
            raise KeyError
