"""A message that has arrived is no loss, even if its confirmation has not."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dep2p import Lagged
from dep2p.protocols.delivery.outcome_codes import handler_failure
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.delivery.wire import Hello
from tests.node.delivery.log.log_setup import in_a_fleet, read


@pytest.mark.parametrize("author_restarts", [False, True])
def test_only_the_message_that_the_reader_lacks_stays_lost(tmp_path, author_restarts):
    async def check(author, messages):
        await trio.sleep(60)
        assert [each.size_bytes for each in author.delivery().lost()] == [len(b"missed")]
        await author.publish_reliably("a", b"next")
        assert await read(messages) == [Lagged(1), b"next"]

    async def story(fleet):
        async with fleet.hub.subscribe("a") as messages:
            async with fleet.running("author") as author:
                await author.publish_reliably("a", b"arrived", ttl_s=20)
                assert (await anext(messages)).body == b"arrived"
                fleet.network.partition(author.peer_id, fleet.hub.peer_id)
                await author.host.disconnect(fleet.hub.peer_id)
                await author.publish_reliably("a", b"missed", ttl_s=20)
                assert await read(messages, 120) == []
                assert len(author.delivery().lost()) == 2
                fleet.network.heal()
                if not author_restarts:
                    return await check(author, messages)
            async with fleet.running("author") as author:
                return await check(author, messages)

    in_a_fleet(story)(tmp_path)


@given(st.lists(st.tuples(st.sampled_from(["finish", "reject", "settle", "restart"]), st.integers(1, 80))))
def test_a_window_claims_only_what_was_handled(steps):
    window, handled = ReceiveWindow(b"epoch"), set()
    for step, number in steps:
        if step == "settle":
            window.on_hello(Hello(b"epoch", number))
        elif step == "restart":
            floor, done = window.dump()
            window = ReceiveWindow(b"epoch", floor=floor, done=done, rejected=window.dump_unhandled())
        elif window.begin(number) == "handle" and step == "reject":
            window.reject(number, handler_failure("no"))
        elif not any(low <= number <= high for low, high in window.dump_rejected()):
            window.finish(number)
            handled.add(number)
    claimed = set(filter(window.has_handled, range(1, 82)))
    assert claimed == handled if len(steps) < 12 else claimed <= handled


def test_a_window_of_the_last_release_claims_nothing_below_its_floor():
    window = ReceiveWindow(b"epoch", floor=5, done=[(7, 7)], rejected=[(6, 6)])
    assert list(filter(window.has_handled, range(1, 9))) == [7]
