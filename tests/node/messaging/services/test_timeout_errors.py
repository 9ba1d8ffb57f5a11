"""A call that times out says whether it was waiting for a handler."""

import trio

from dep2p.errors import RequestTimeoutError
from dep2p.testing import open_nodes


async def test_a_call_that_waited_for_a_handler_says_so_and_names_the_timeout(autojump_clock):
    began, errors = set(), {}

    async def measure(number: int) -> int:
        began.add(number)
        await trio.sleep(1)
        return number

    async def call(number):
        try:
            await caller.request_any("measure", number, timeout_s=5)
        except RequestTimeoutError as error:
            errors[number] = str(error)

    async with open_nodes(3) as (caller, *workers):
        for worker in workers:
            worker.on_request("measure", group="workers", concurrency=1)(measure)
        await trio.sleep(10)
        async with trio.open_nursery() as nursery:
            for number in range(30):
                nursery.start_soon(call, number)
    unbegun = [text for number, text in errors.items() if number not in began]
    assert unbegun and all("still waiting for a handler when timeout_s (5 s)" in each for each in unbegun)
