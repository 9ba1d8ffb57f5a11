"""A link that is full, and a daemon that says nothing."""

import math
import random

import pytest
from msgspec import msgpack, structs

from dep2p.client.link.call_groups import group_of
from dep2p.control.errors import error_from_problem
from dep2p.control.link import FinishOp, NotifyOp, QueuePublishOp, RequestOp, RouteOp
from dep2p.protocols.control_link.caller import GRACE_S, LinkCaller, LinkSilentError
from dep2p.protocols.control_link.opening import HEARTBEAT_ID
from dep2p.protocols.wire.frame import FrameType
from tests.protocols.control_link.caller_setup import WELCOME, answer, opened, problem, sent

CALLS_MAX, BYTES_MAX = 96, 96_000
HEARTBEAT = (FrameType.REQUEST, HEARTBEAT_ID, b"\x80")


def roomy():
    caller = LinkCaller(b"", 5.0, error_from_problem, group_of)
    welcome = structs.replace(WELCOME, calls_max=CALLS_MAX, calls_bytes_max=BYTES_MAX)
    caller.feed(b"HTTP/1.1 101 \r\n\r\n" + answer(0, msgpack.encode(welcome), 0))
    return caller, lambda op: caller.start(msgpack.encode(op), math.inf)


@pytest.mark.parametrize("size", [0, 5_000])
def test_no_destination_and_no_kind_of_call_takes_all_places_and_acknowledgements_have_the_last(size):
    _, start = roomy()
    crowds = (
        (lambda _: QueuePublishOp("full", bytes(size)), QueuePublishOp("other", b"")),
        (lambda n: QueuePublishOp(f"q{n}", bytes(size)), RequestOp("ann", "x", b"")),
        (lambda n: RouteOp("GET", f"/v1/deliveries/{n}", bytes(size)), RouteOp("GET", "/v1/status")),
        (lambda n: RouteOp("GET", f"/v1/kind{n}", bytes(size)), FinishOp("c", [])),
        (lambda n: NotifyOp(f"p{n}", "x", b""), RouteOp("POST", "/v1/queues/q/channels/c/ack?realm=r")),
    )
    for crowding, other in crowds:
        assert not [start(crowding(number)) for number in range(200)][-1].id
        assert start(other).id


@pytest.mark.parametrize("seed", range(5))
def test_a_crowded_link_keeps_the_daemon_s_limits_and_each_peer_s_order_and_forgets_no_call(seed):
    (caller, start), dice = roomy(), random.Random(seed)
    by_peer, pending = {f"p{number}": [] for number in range(8)}, []
    for step in range(2_000):
        if step < 800 and dice.random() < 0.7:
            peer = dice.choice(list(by_peer))
            pending.append(start(NotifyOp(peer, f"n{step}", bytes(dice.choice([0, 0, 0, 5_000])))))
            by_peer[peer].append(pending[-1])
        elif pending and dice.random() < 0.2:
            caller.cancel(dice.choice(pending))
        elif pending:
            caller.feed(answer(dice.choice([each.id for each in pending if each.id])))
        pending = [each for each in pending if not each.is_over]
        sizes = [each.size for each in pending if each.id]
        assert len(sizes) <= CALLS_MAX and sum(sizes) <= BYTES_MAX
    for calls in by_peer.values():
        numbers = [each.id for each in calls if each.id]
        assert numbers == sorted(numbers)
    assert caller.is_idle and not caller._backlog._used


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_call_that_is_due_goes_on_only_if_the_daemon_shows_life(is_alive):
    caller = opened()
    call = caller.start(b"", 60.0, due=1.0)
    sent(caller)
    caller.on_deadline(caller.next_deadline())
    assert sent(caller) == [HEARTBEAT] and caller.next_deadline() == 1.0 + GRACE_S
    if is_alive:
        caller.feed(problem(HEARTBEAT_ID, "D1005"))
    caller.on_deadline(1.0 + GRACE_S)
    assert isinstance(call.error, TimeoutError) != is_alive and not caller.notices


def test_a_quiet_link_lasts_for_as_long_as_its_heartbeats_are_answered():
    caller = opened()
    call, caller.heartbeat_at = caller.start(b"", math.inf), 0.0
    for _ in range(50):
        caller.on_deadline(caller.heartbeat_at + 1_000)
        if HEARTBEAT in sent(caller):
            caller.feed(problem(HEARTBEAT_ID, "D1005"))
    assert caller.error is None
    for _ in range(6):
        caller.on_deadline(caller.heartbeat_at)
    assert isinstance(call.error, LinkSilentError)
