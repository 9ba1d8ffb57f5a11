"""A request to any member does not wait at a busy member while another one is idle."""

import json

import pytest
import trio

from dep2p.errors import HandlerError, RequestTimeoutError
from dep2p.node.messaging.member_services import MemberServices
from dep2p.protocols.fairness.shares import MemberShares
from dep2p.protocols.services.waiting import WAITING_NAME
from dep2p.testing import open_nodes
from tests.node.messaging.services.member_services_setup import realm_of
from tests.node.realm.realm_nodes import until
from tests.node.realm.rights.certificates import certify


class Workers:
    """Members that do one job at a time. A job's body is its duration in seconds, and then any label."""

    def __init__(self):
        self.begun, self.finished = [], []

    async def add(self, node, *callers, **options):
        @node.on_request("job", **{"group": "workers", "concurrency": 1, **options})
        async def work(request):
            self.begun.append(request.body)
            await trio.sleep(float(request.body.split()[0]))
            self.finished.append(request.body)
            return node.peer_id.encode()

        for caller in callers:
            await until(lambda caller=caller: node.peer_id in [each.peer for each in services(caller).members("job")])


def services(node):
    return node.services(None).services


def queries_at(monkeypatch):
    """Record the queries that any member answers."""
    queries, answer = [], MemberServices._answer_waiting

    async def recorded(self, request):
        queries.append(json.loads(request.body))
        return await answer(self, request)

    monkeypatch.setattr(MemberServices, "_answer_waiting", recorded)
    return queries


@pytest.mark.parametrize("idempotent", [False, True])
async def test_as_many_callers_as_workers_lose_no_job_and_repeat_none(autojump_clock, idempotent):
    async with realm_of(8) as nodes:
        workers, callers = Workers(), nodes[4:]
        for node in nodes[:4]:
            await workers.add(node, *callers)

        async def call(caller):
            for _ in range(10):
                await caller.request_any("job", b"20", idempotent=idempotent, timeout_s=45 if idempotent else 25)

        async with trio.open_nursery() as nursery:
            for caller in callers:
                nursery.start_soon(call, caller)
    assert len(workers.begun) == len(workers.finished) == 40


async def test_requests_keep_their_order_while_all_are_busy_and_move_to_a_worker_that_joins(autojump_clock):
    async with realm_of(3) as (first, second, caller), trio.open_nursery() as nursery:
        workers = Workers()
        await workers.add(first, caller)
        jobs = [b"600", *(b"10 %d" % number for number in range(5))]
        for job in jobs:
            nursery.start_soon(lambda job=job: caller.request_any("job", job, timeout_s=1_000))
            await trio.sleep(7)
        await workers.add(second, caller)
        await until(lambda: len(workers.finished) == 5, timeout_s=100)
        assert workers.begun == jobs
        nursery.cancel_scope.cancel()


async def test_a_request_waits_until_its_timeout_while_all_are_busy(autojump_clock, monkeypatch):
    queries = queries_at(monkeypatch)
    async with realm_of(3) as (*members, caller), trio.open_nursery() as nursery:
        workers = Workers()
        for member in members:
            await workers.add(member, caller)
            nursery.start_soon(lambda member=member: caller.request(member.peer_id, "job", b"600", timeout_s=1_000))
        await until(lambda: len(workers.begun) == 2)
        with trio.move_on_after(99) as early, pytest.raises(RequestTimeoutError):
            await caller.request_any("job", b"0", timeout_s=100)
        assert early.cancelled_caught
        with pytest.raises(RequestTimeoutError):
            await caller.request_any("job", b"0", timeout_s=100)
        assert queries and not any(each["give_back"] for each in queries)
        nursery.cancel_scope.cancel()


async def test_only_requests_that_the_free_member_may_take_are_moved(autojump_clock):
    async with realm_of(3) as (old, new, caller), trio.open_nursery() as nursery:
        workers, answers = Workers(), {}

        async def ask(label, call):
            answers[label] = (await call).decode()

        await workers.add(old, caller, version="1")
        nursery.start_soon(ask, "running", caller.request_any("job", b"60", timeout_s=100))
        await trio.sleep(1)
        nursery.start_soon(ask, "one member", caller.request(old.peer_id, "job", b"0", timeout_s=100))
        nursery.start_soon(ask, "one version", caller.request_any("job", b"0", version="1", timeout_s=100))
        await trio.sleep(1)
        nursery.start_soon(ask, "any", caller.request_any("job", b"0", timeout_s=100))
        await trio.sleep(1)
        await workers.add(new, caller, version="2")
    assert answers == dict.fromkeys(("running", "one member", "one version"), old.peer_id) | {"any": new.peer_id}
    assert len(workers.begun) == 4


async def test_short_requests_cause_no_query_and_a_running_one_causes_one(autojump_clock, monkeypatch):
    queries = queries_at(monkeypatch)
    async with realm_of(3) as (*members, caller):
        workers = Workers()
        for member in members:
            await workers.add(member, caller)

        async def call():
            for _ in range(50):
                await caller.request_any("job", b"0.01")

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(call)
        assert not queries
        await caller.request_any("job", b"600", timeout_s=1_000)
        assert len(queries) == 1


async def test_a_member_of_an_older_release_is_asked_once_and_keeps_its_requests(autojump_clock):
    async with realm_of(3) as (older, idle, caller):
        messaging = services(older)._messaging
        del messaging._registry.request_policies[WAITING_NAME], messaging._registry.requests[WAITING_NAME]
        workers = Workers()
        await workers.add(older, caller)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(lambda: caller.request_any("job", b"20", timeout_s=100))
            await trio.sleep(1)
            await workers.add(idle, caller)
        assert messaging.counters()["requests_refused_no_handler"] == 1
    assert len(workers.finished) == 2


async def test_a_member_cannot_ask_back_the_requests_of_another(autojump_clock, monkeypatch):
    queries = queries_at(monkeypatch)
    async with realm_of(4) as (*members, caller, stranger), trio.open_nursery() as nursery:
        workers = Workers()
        for member in members:
            await workers.add(member, caller)
        for _ in range(3):
            nursery.start_soon(lambda: caller.request_any("job", b"20", timeout_s=100))
        await until(lambda: queries)
        for member in members:
            query = json.dumps(queries[0] | {"give_back": 5}).encode()
            report = json.loads(await stranger.request(member.peer_id, WAITING_NAME, query))
            assert report == {"running": 0, "waiting": 0, "free": 0}
            with pytest.raises(HandlerError, match="malformed"):
                await stranger.request(member.peer_id, WAITING_NAME, b'{"name": "job", "movable": -1}')


async def test_a_member_without_the_right_learns_nothing_about_the_handlers(autojump_clock):
    async with open_nodes(2) as (member, caller):
        await Workers().add(member)
        query = json.dumps({"name": "job", "movable": 1}).encode()
        assert json.loads(await caller.request(member.peer_id, WAITING_NAME, query))["free"] == 1
        certify(caller, "request:other", at=[member])
        assert json.loads(await caller.request(member.peer_id, WAITING_NAME, query))["free"] == 0


async def test_a_request_with_as_many_headers_as_fit_is_still_sent(autojump_clock):
    async with realm_of(2) as (member, caller):
        await Workers().add(member, caller)
        assert await caller.request_any("job", b"0", headers={f"h{n}": n for n in range(62)}) == member.peer_id.encode()


@pytest.mark.parametrize("places", [1, 4, 8, 64])
def test_the_room_of_a_member_is_what_it_can_take_one_by_one(places):
    for others in range(places + 1):
        shares = MemberShares(places)
        shares.take("other", others)
        for room in range(shares.room_for("own"), 0, -1):
            assert shares.room_for("own") == room and shares.try_take("own")
        assert not shares.room_for("own") and not shares.try_take("own")
