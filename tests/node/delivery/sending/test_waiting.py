"""What waits for a slow reader keeps its order and its good receipts, and holds up nothing else."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dep2p.base.limits import Limits
from dep2p.node.delivery.base.backpressure import LogAdmission
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.testing import open_nodes


@pytest.mark.parametrize("is_publish", [True, False])
async def test_steady_messages_do_not_put_off_the_keepalive_of_a_slow_handler(autojump_clock, is_publish):
    async with open_nodes(2) as (shop, office):
        handled = []

        @(office.on_message if is_publish else office.on_notify)("orders")
        async def handle(message):
            await trio.sleep(0 if handled else 70)
            handled.append(message.body)

        await trio.sleep(5)
        receipts = []
        for number in range(72):
            if is_publish:
                receipts += (await shop.publish_reliably("orders", b"%d" % number)).receipts
            else:
                receipts.append(await shop.send(office.peer_id, "orders", b"%d" % number, reliable=True))
            await trio.sleep(1)
        assert len(handled) == 72
        assert {each.state for each in receipts} == {DeliveryState.ACKNOWLEDGED}


async def test_publishes_on_several_topics_keep_their_order_when_the_slow_reader_ends(autojump_clock):
    async with open_nodes(3, limits=Limits(delivery_queue_items_max=4)) as (shop, slow, healthy):
        got, started = [], []

        @healthy.on_message("orders.*")
        async def handle(message):
            got.append(int(message.body))

        async def publish():
            started.append(number := len(started))
            await shop.publish_reliably(f"orders.{number if number > 11 else number % 2}", b"%d" % number)

        async with trio.open_nursery() as nursery:
            async with slow.subscribe("orders.*"):
                await trio.sleep(3)
                for _ in range(12):
                    nursery.start_soon(publish)
                    await trio.sleep(0.1)
                assert len(got) == 4
            for _ in range(60):
                nursery.start_soon(publish)
                await trio.sleep(0.3)
        await trio.sleep(1)
        assert got == started


class Lanes:
    """An admission, and messages that need room in some lanes. A lane is a letter."""

    def __init__(self, nursery, full):
        self.admission, self.full, self.appended, self.needs = LogAdmission(), set(full), [], {}
        self._nursery = nursery

    async def offer(self, name, lanes, sequence):
        def attempt(first_of):
            held = self.full if first_of is not None else self.full | self.admission.lines.keys()
            if (blocker := next((each for each in self.needs[name] if each in held), None)) is None:
                self.appended.append(name)
            return blocker

        self.needs[name] = lanes
        if lane := self.admission.lane_ahead(sequence) or attempt(None):
            self._nursery.start_soon(self.admission.wait, lane, attempt, sequence)
            await wait_all_tasks_blocked()

    def keep_full(self, lanes):
        self.full = set(lanes)
        self.admission.admit()


async def test_a_message_that_moves_to_another_line_stays_ahead_of_later_ones():
    async with trio.open_nursery() as nursery:
        lanes = Lanes(nursery, "x")
        await lanes.offer("first", "yx", "a")
        lanes.full.add("y")
        await lanes.offer("other topic", "yx", "b")
        await lanes.offer("needs no room", "", "a")
        await lanes.offer("unrelated", "z", "c")
        lanes.keep_full("y")
        assert lanes.appended == ["unrelated"]
        lanes.keep_full("")
        assert lanes.appended[1:] == ["first", "other topic", "needs no room"]


async def test_a_sequence_does_not_wait_behind_another_for_a_lane_that_it_no_longer_needs():
    async with trio.open_nursery() as nursery:
        lanes = Lanes(nursery, "x")
        await lanes.offer("stuck", "x", "a")
        await lanes.offer("first", "x", "b")
        lanes.needs["first"] = ""
        await lanes.offer("second", "", "b")
        assert lanes.appended == ["first", "second"]
        lanes.keep_full("")
