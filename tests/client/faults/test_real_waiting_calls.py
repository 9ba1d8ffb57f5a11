"""Each waiting call of each client ends within its deadline, with the truth, whatever happens to the link.

The seed chooses the order of the calls, their timeouts, and how many begin before the fault. Repeat a case by its id.
"""

import asyncio
import contextlib
import itertools
import random
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
import trio
from anyio.from_thread import start_blocking_portal

from dep2p.client import Client, DaemonUnreachableError, FeedInterrupted, Lagged
from dep2p.client.link.shell import LinkShell
from dep2p.errors import Dep2pError, NotInFlightError, RequestTimeoutError, StreamClosedError
from dep2p.protocols.control_link.caller import GRACE_S
from dep2p.protocols.control_link.opening import SILENCE_MAX_S
from tests.client.faults.programs import AsyncProgram, BlockingProgram, HeldClock
from tests.client.faults.proxy import CALLS_MAX, FaultyProxy
from tests.docs.programs import daemon_in_a_realm

pytestmark = pytest.mark.real

KINDS = ("asyncio", "trio", "blocking")
SLACK_S = 0.2
PATIENCE_S = 60
_numbers = itertools.count()


def seeded(*short):
    """Run a test for many seeds of each client, and in `make test-all` for the cases ``short``."""
    matrix = pytest.mark.parametrize(("kind", "seed"), list(itertools.product(KINDS, range(8))))
    return lambda test: pytest.mark.long_except(*short)(matrix(test))


@pytest.fixture(scope="module")
def data_dir():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, daemon_in_a_realm(Path(folder) / "d") as found:
        yield found


class Counterpart:
    """A program with a sound link. It makes every call wait until `gate` is set, and then feeds every reader."""

    def __init__(self, data_dir, name):
        self._data_dir, self._name = data_dir, name
        self.gate = trio.Event()
        self.seen = Counter()

    async def _hold(self, message):
        self.seen[message.body.decode()] += 1
        await self.gate.wait()
        return message.body

    async def _hold_stream(self, stream):
        await self.gate.wait()
        with contextlib.suppress(Dep2pError):
            await stream.send(b"x")

    async def _hold_session(self, session):
        await self.gate.wait()
        await session.push(b"x")
        await session.wait_closed()

    async def run(self, task_status):
        name = self._name
        async with Client.open(data_dir=self._data_dir) as client, trio.open_nursery() as nursery:
            me = await client.peer_id()
            await client.outbox.drop(peer=me)  # what the case before has left
            client.on_request(name, group="g")(self._hold)
            client.on_notify(name)(self._hold)
            client.on_stream(name)(self._hold_stream)
            client.sessions.serve(name, self._hold_session, on_request=self._hold)
            for queue in ("full", "blocked", "held", "polled", "fed"):
                await client.queues.create(f"{name}-{queue}", {"items_max": 1})
                await client.queues.create_channel(f"{name}-{queue}", "w")
            for queue in ("full", "blocked", "held"):
                await client.queues.publish(f"{name}-{queue}", b"x")
            await client.handlers_ready()
            async with client.subscribe(f"{name}-asked") as questions:
                task_status.started(me)
                await self.gate.wait()
                nursery.start_soon(self._feed, client, me, nursery)
                async with client.queues.consumer(f"{name}-full", "w", self._hold):
                    async for question in questions:
                        await question.reply(b"x")

    async def _feed(self, client, me, nursery):
        async def attempt(call):
            with contextlib.suppress(Dep2pError):
                await call()

        fed = f"{self._name}-fed"
        await client.queues.publish(f"{self._name}-polled", b"x")
        await client.queues.publish(fed, b"x")
        while True:
            await attempt(lambda: client.publish(fed, b"x"))
            await attempt(lambda: client.notify(me, fed, b"x"))
            nursery.start_soon(attempt, lambda: client.request(me, fed, b"x", timeout_s=1))
            await trio.sleep(0.1)


class Scene:
    """A program with everything open that it can wait for."""

    def __init__(self, program, me, name, seed, begun):
        self.program, self.me, self.name, self._begun = program, me, name, begun
        self.random = random.Random(seed)
        self.changes, self.sessions = [], []
        program.do(lambda: program.client.watch_feeds(self.changes.append))

    def prepare(self, timeout_s):
        program, client, me, name = self.program, self.program.client, self.me, self.name
        queues, full, fed = program.do(lambda: client.queues), f"{name}-full", f"{name}-fed"
        session = program.do(lambda: client.sessions.start(me, name))
        self.sessions.append(session)
        stream = program.enter(client.stream(me, name))
        gathering = program.enter(client.gather(f"{name}-asked", b"x", timeout_s=timeout_s, quorum=1))
        receipt = program.do(lambda: client.send(me, name, b"x", reliable=True))
        job = program.do(partial(program.read, program.enter(queues.consume(f"{name}-held", "w"))))
        producer = program.enter(queues.producer(full, close_timeout_s=0))
        self.limited = {
            "producer.publish": lambda: producer.publish(b"producer.publish", transactional=True, timeout_s=timeout_s),
            "request": lambda: client.request(me, name, b"request", timeout_s=timeout_s),
            "request_any": lambda: client.request_any(name, b"request_any", timeout_s=timeout_s),
            "broadcast": lambda: client.broadcast_request(name, b"broadcast", peers=[me], timeout_s=timeout_s),
            "session.request": lambda: session.request(b"session.request", timeout_s=timeout_s, in_order=False),
            "queues.publish": lambda: queues.publish(full, b"queues.publish", timeout_s=timeout_s),
            "publish_many": lambda: queues.publish_many(full, [b"publish_many"], timeout_s=timeout_s),
            "receive": lambda: queues.simple_consumer(f"{name}-polled", "w").receive(wait_s=min(timeout_s, 20)),
            "outbox.flush": lambda: client.outbox.flush(timeout_s=timeout_s),
            "gather": partial(program.read, gathering),
        }
        self.unlimited = {
            "plain request": lambda: client.request(me, name, b"plain request"),
            "plain publish": lambda: queues.publish(full, b"plain publish"),
            "receipt.wait": receipt.wait,
            "stream.receive": stream.receive,
        }
        self.quick = {
            "finish": job.finish,
            "status": client.status,
            "publish": lambda: client.publish(name, b"x", on_no_peers="ok"),
            "publish_from": lambda: client.publish_from(name, program.each_of([b"x"]), on_no_peers="ok"),
            "flush": program.in_turn(lambda: client.publish_buffered(name, b"x", on_no_peers="ok"), client.flush),
            "notify": lambda: client.notify(me, name, b"notify"),
            "send": lambda: client.send(me, name, b"send", reliable=True),
        }
        blocks = client.subscribe(fed), client.listen(fed), client.reply(fed), queues.consume(fed, "w")
        self.readers = [*(partial(program.read, program.enter(each)) for each in blocks), session.receive]

    def queued(self):
        return max(len(link.core._queued) for link in self._begun)

    def shuffled(self, calls):
        """The flush comes last, since later publishes would wait behind it and not begin."""
        return sorted(self.random.sample(list(calls.items()), len(calls)), key=lambda each: each[0] == "flush")

    def begin(self, name, call, cancel_after_s=None):
        """Start a call, and wait until its time runs."""
        before, future = len(self._begun), self.program.start(call, cancel_after_s)
        until(lambda: name == "gather" or future.done() or len(self._begun) > before)
        return future

    def poll(self, pending):
        """Read an entry of every feed, with a timeout that is shorter than the pause between two reconnections."""

        def have_all_read():
            self.program.horizon_s += 0.1
            for reader, future in list(pending.items()):
                if future.done():
                    if isinstance(future.exception(), TimeoutError) or isinstance(future.result(), Lagged):
                        pending[reader] = self.program.start(reader, 0.5)
                    else:
                        assert pending.pop(reader).result().body == b"x"
            return not pending

        until(have_all_read)


def until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.003)


@pytest.fixture
def scene(data_dir, kind, seed, monkeypatch):
    name, begun = f"n{next(_numbers)}", []
    for method in ("start", "open", "until_opened"):
        original = getattr(LinkShell, method)

        def noting(link, *arguments, original=original, **options):
            result = original(link, *arguments, **options)
            if isinstance(link.time.__self__, HeldClock | asyncio.BaseEventLoop):  # not the counterpart's
                begun.append(link)
            return result

        monkeypatch.setattr(LinkShell, method, noting)
    program = (BlockingProgram if kind == "blocking" else AsyncProgram)(monkeypatch)
    with start_blocking_portal("trio") as outside, program:
        program.callback(outside.call, outside.stop, True)
        proxy, counterpart = FaultyProxy(data_dir.parent / name, data_dir / "control.sock"), Counterpart(data_dir, name)
        outside.start_task(proxy.serve)
        running, me = outside.start_task(counterpart.run)
        program.open(kind, proxy.path)
        scene = Scene(program, me, name, seed, begun)
        scene.fail, scene.heal = partial(outside.call, proxy.fail), partial(outside.call, proxy.heal)
        scene.release, scene.seen = partial(outside.call, counterpart.gate.set), counterpart.seen
        yield scene
        scene.heal()
        scene.release()
        assert not running.done(), running.exception()
        for session in scene.sessions:  # the daemon would keep them, and has a limit
            program.do(session.aclose)
        outside.call(proxy.fail, "restart")
        program.horizon_s += 1_000
        with contextlib.suppress(Dep2pError):
            program.close()


@pytest.mark.long_except("asyncio-0-loss", "blocking-2-freeze")
@pytest.mark.parametrize("fault", ["restart", "freeze", "loss"])
@seeded("asyncio-0-loss", "trio-1-freeze", "blocking-2-freeze", "blocking-3-restart")
def test_calls_fail_in_time_and_readers_go_on(scene, fault):
    program, timeout_s = scene.program, scene.random.uniform(15, 20)
    scene.prepare(timeout_s)
    waiting = scene.shuffled(scene.limited | scene.unlimited)
    early = scene.random.randrange(len(waiting) + 1)
    calls = {name: scene.begin(name, call) for name, call in waiting[:early]}
    scene.fail(fault)
    calls |= {name: scene.begin(name, call) for name, call in waiting[early:] + scene.shuffled(scene.quick)}
    *feeds, pushes = scene.readers
    readers = {reader: program.start(reader, SILENCE_MAX_S + 1) for reader in feeds}
    readers[pushes] = scene.begin("session.receive", pushes, SILENCE_MAX_S + 1)  # it polls, so its time starts now

    errors = {}
    if fault == "restart":  # only a producer waits for its daemon to return
        until(lambda: all(call.done() for name, call in calls.items() if name != "producer.publish"))
    for names, deadline_s in (scene.limited, timeout_s + GRACE_S), (calls, SILENCE_MAX_S):
        program.horizon_s = deadline_s + SLACK_S
        until(lambda names=names: all(calls[name].done() for name in names))
        errors |= {name: calls[name].exception() for name in names}
    special = {"finish": NotInFlightError, "stream.receive": (StreamClosedError, DaemonUnreachableError)}
    special["producer.publish"] = RequestTimeoutError, DaemonUnreachableError
    for name, error in errors.items():
        assert isinstance(error, special.get(name, DaemonUnreachableError)), name
    until(lambda: sum(isinstance(each, FeedInterrupted) for each in scene.changes) >= len(readers))

    program.horizon_s = SILENCE_MAX_S + 2
    until(lambda: all(each.done() for each in readers.values()))
    scene.heal()
    scene.release()
    scene.poll(readers)
    for name, error in errors.items():
        assert scene.seen[name] <= getattr(error, "was_sent", True), name


@pytest.mark.long_except("trio-2")
@seeded("asyncio-1", "trio-2", "blocking-0")
def test_cancelled_calls_end_at_once_and_disturb_nothing(scene):
    program = scene.program
    scene.prepare(PATIENCE_S)
    waiting = scene.shuffled(scene.limited | scene.unlimited)
    calls = {name: scene.begin(name, call, scene.random.random()) for name, call in waiting}
    readers = {reader: program.start(reader, scene.random.random()) for reader in scene.readers}
    program.horizon_s = 1 + SLACK_S
    for name, future in (calls | readers).items():
        assert type(future.exception(PATIENCE_S)) is TimeoutError, name

    for _name, call in scene.shuffled(scene.quick):
        program.do(call)
    scene.release()
    assert [program.do(reader).body for reader in readers] == [b"x"] * len(readers)
    assert program.do(scene.limited["request"]) == b"request"
    assert not scene.changes


@pytest.mark.long_except("blocking-0")
@pytest.mark.parametrize(("kind", "seed"), [(kind, 0) for kind in KINDS])
def test_a_finish_can_be_cancelled_during_a_freeze_and_the_others_still_arrive(scene):
    program = scene.program
    queues = program.do(lambda: program.client.queues)
    program.do(lambda: queues.create(scene.name))
    messages = program.enter(queues.consume(scene.name, "w", max_in_flight=3))
    program.do(lambda: queues.publish_many(scene.name, [b"x"] * 3))
    first, second, third = (program.do(partial(program.read, messages)) for _ in range(3))
    scene.fail("freeze")
    hasty = [scene.begin("finish", first.finish, 0.5), program.start(second.finish, 1)]
    patient = program.start(third.finish)
    program.horizon_s = 1 + SLACK_S
    assert [type(each.exception(PATIENCE_S)) for each in hasty] == [TimeoutError] * 2
    scene.heal()
    patient.result(PATIENCE_S)


@pytest.mark.parametrize(("kind", "seed"), [("asyncio", 0), ("trio", 0)])
def test_a_program_that_blocks_its_event_loop_keeps_its_link_and_its_answers(scene):
    program, client = scene.program, scene.program.client
    messages = program.enter(client.subscribe(f"{scene.name}-fed"))
    asked = scene.begin("request", lambda: client.request(scene.me, scene.name, b"x", timeout_s=PATIENCE_S))
    program.do(lambda: program.clock.skip(100 * SILENCE_MAX_S))
    scene.release()
    assert asked.result(PATIENCE_S) == b"x"
    program.horizon_s = program.clock.current_time() + 1
    until(lambda: program.clock.current_time() == program.horizon_s)
    program.do(client.status)
    assert program.do(partial(anext, messages)).body == b"x" and not scene.changes


@pytest.mark.long_except("blocking-1")
@seeded("asyncio-2", "trio-0", "blocking-1")
def test_a_full_link_holds_up_only_the_calls_that_filled_it(scene):
    program, timeout_s = scene.program, scene.random.uniform(1, 5)
    scene.prepare(PATIENCE_S)
    publish = partial(program.client.queues.publish, f"{scene.name}-blocked", b"x")
    crowd = [program.start(publish) for _ in range(CALLS_MAX + 10)]
    until(lambda: scene.queued() >= 10)

    for _name, call in scene.shuffled(scene.quick):
        program.do(call)
    calls = {name: scene.begin(name, call) for name, call in scene.shuffled(scene.limited | scene.unlimited)}
    scene.release()
    results = {name: future.result(PATIENCE_S) for name, future in calls.items()}
    assert all(results[name] == name.encode() for name in results if "request" in name)
    assert all(program.do(reader).body == b"x" for reader in scene.readers)

    last = scene.begin("publish", partial(publish, timeout_s=timeout_s))
    program.horizon_s = timeout_s + SLACK_S
    error = last.exception(PATIENCE_S)
    assert "earlier calls" in str(error) and not error.was_sent
    assert not scene.changes and not any(each.done() for each in crowd)
