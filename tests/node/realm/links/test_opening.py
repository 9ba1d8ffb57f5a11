"""A stream to a member is opened a second time when its connection is replaced, and no more often."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dep2p.base.limits import Limits
from dep2p.errors import ProtocolNotSupportedError, StreamClosedError
from dep2p.node.realm.links.opening import open_member_stream
from dep2p.types import PeerId


class FailingGate:
    """A gate and its connection; each step takes a second, and the first streams fail with ``errors``."""

    dial_timeout_s = 10.0
    is_superseded = is_closed = False

    def __init__(self, *errors: Exception) -> None:
        self.errors = list(errors)
        self.opened = 0

    async def connect(self, peer: PeerId, *, timeout_s: float) -> "FailingGate":
        await trio.sleep(1)
        return self

    async def open_stream(self, protocol: str, *, timeout_s: float) -> None:
        await trio.sleep(1)
        if self.errors:
            raise self.errors.pop(0)
        self.opened += 1


async def open_at(gate: Any) -> None:
    await open_member_stream(gate, PeerId("peer"), "/x/1", Limits())


async def test_one_lost_stream_is_opened_again(autojump_clock: Any) -> None:
    gate = FailingGate(StreamClosedError("replaced"))
    await open_at(gate)
    assert gate.opened == 1


@pytest.mark.parametrize("errors", [[StreamClosedError("lost")] * 2, [ProtocolNotSupportedError("no")]])
async def test_a_second_loss_and_a_refusal_reach_the_caller(autojump_clock: Any, errors: list[Exception]) -> None:
    with pytest.raises(type(errors[-1])):
        await open_at(FailingGate(*errors))


@pytest.mark.parametrize("after_s", [0.5, 1.5, 2.05, 2.5, 3.5])
async def test_a_cancelled_caller_leaves_no_stream(autojump_clock: Any, after_s: float) -> None:
    gate = FailingGate(StreamClosedError("replaced"))
    with trio.move_on_after(after_s):
        await open_at(gate)
    assert gate.opened == 0 and trio.current_time() == pytest.approx(after_s)


async def test_a_connection_that_has_said_goodbye_is_not_tried_again_while_its_successor_is_verified(autojump_clock):
    relayed = Mock(is_superseded=True, open_stream=AsyncMock(side_effect=StreamClosedError("goodbye")))
    direct = Mock(open_stream=AsyncMock())

    def in_use(_peer, **_options):
        return relayed if trio.current_time() < 2 else direct

    await open_at(Mock(connect=AsyncMock(side_effect=in_use), verified_connection=in_use))
    assert (relayed.open_stream.await_count, direct.open_stream.await_count) == (1, 1)


async def test_a_stream_that_opens_while_this_side_closes_its_connection_is_opened_again(autojump_clock):
    closed, direct = (Mock(is_closed=each, open_stream=AsyncMock(return_value=Mock())) for each in (True, False))
    gate = Mock(connect=AsyncMock(side_effect=[closed, direct]))
    assert await open_member_stream(gate, PeerId("peer"), "/x/1", Limits()) is direct.open_stream.return_value
    closed.open_stream.return_value.reset.assert_called_once()
