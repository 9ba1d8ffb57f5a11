"""Which of the reads of one `consume` loop has the turn."""

import asyncio

import pytest

from dep2p.client.queues.turns import ReaderTurns


def test_a_read_in_another_event_loop_is_refused():
    async def create():
        return ReaderTurns()

    async def read():
        turns.begin()

    turns = asyncio.run(create())
    with pytest.raises(RuntimeError, match="another event loop"):
        asyncio.run(read())


def test_a_read_that_finds_a_job_without_waiting_keeps_it_although_another_has_begun():
    turns = ReaderTurns()
    first, _newest = turns.begin(), turns.begin()
    assert not turns.passes_on(first)


def test_the_newest_read_gets_the_turn_while_its_program_is_between_two_waits_for_it():
    async def main():
        turns = ReaderTurns()
        first, newest = turns.begin(), turns.begin()
        task = asyncio.create_task(turns.wait(newest))
        await asyncio.wait([task], timeout=0)
        turns.end(first)
        assert turns.holder == newest
        await task

    asyncio.run(main())
