"""Parallel calls wait for a place, and idle connections keep no caller out."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p.daemon.bounds import ControlBounds
from dep2p.daemon.http.unproven import WAITING_MAX, UnprovenConnection, UnprovenPlaces

BOUNDS = ControlBounds()


class Listener:
    def __init__(self, nursery):
        self.replaced, self.waits_s, self.open, self.most_placed = [], [], 0, 0
        self.places = UnprovenPlaces(BOUNDS, self.replaced.append)
        self._nursery = nursery

    def connect(self, block, count=1, token_after_s=float("inf")):
        for _ in range(count):
            self._nursery.start_soon(self._serve, block, token_after_s)

    async def _serve(self, block, token_after_s):
        connection, came_s = UnprovenConnection(block, trio.move_on_after(BOUNDS.token_timeout_s)), trio.current_time()
        self.open += 1
        with connection.scope:
            await self.places.take(connection)
            self.most_placed = max(self.most_placed, len(self.places))
            await trio.sleep(token_after_s)
            self.places.leave(connection, has_token=True)
            self.waits_s.append(trio.current_time() - came_s - token_after_s)
        self.places.leave(connection)
        self.open -= 1


@asynccontextmanager
async def listening():
    async with trio.open_nursery() as nursery:
        yield (listener := Listener(nursery))
    assert not listener.places


@pytest.mark.parametrize(("addresses", "places"), [(1, 16), (4, 64)])
@pytest.mark.parametrize("token_after_s", [0.01, 1.2])
async def test_200_parallel_calls_succeed_within_the_bounds(autojump_clock, addresses, places, token_after_s):
    async with listening() as listener:
        for block in range(addresses):
            listener.connect(str(block), 200 // addresses, token_after_s)
    assert (len(listener.waits_s), listener.replaced, listener.most_placed) == (200, [], places)


@pytest.mark.parametrize(("blocks", "wait_max_s"), [("a", 2.5), ("b", 0.01), ("bcdef", 0.01)])
@pytest.mark.parametrize("calls_at_once", [1, 5])
async def test_idle_connections_delay_callers_by_one_wait(autojump_clock, blocks, wait_max_s, calls_at_once):
    async with listening() as listener:
        for block in blocks:
            listener.connect(block, 300)
        for _ in range(100):
            await trio.sleep(0.2)
            assert listener.open <= WAITING_MAX + BOUNDS.connections_unproven_max
            listener.connect(blocks[0], 2)
            listener.connect("a", calls_at_once, 0.1)
    assert len(listener.waits_s) == 100 * calls_at_once
    assert max(listener.waits_s) <= wait_max_s


async def test_a_stale_connection_is_replaced_at_once(autojump_clock):
    async with listening() as listener:
        listener.connect("a", 16)
        await trio.sleep(6)
        listener.connect("a", 1, 0)
    assert (listener.waits_s, listener.replaced) == ([0], ["a"])
