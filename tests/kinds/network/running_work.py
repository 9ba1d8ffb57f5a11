"""Work of each kind between Ann and Bob, which runs while a test changes the network."""

import itertools
import json
import math
import os
from collections import defaultdict
from contextlib import suppress
from filecmp import cmp
from pathlib import Path

import trio

from bench.network.daemons import LabDaemon
from dep2p import Dep2pError, Lagged
from dep2p.client import Client

_INTERVAL_S = 1.0
_FILE_MIB = 144


async def until(what, condition, within_s):
    with trio.move_on_after(within_s):
        while not await condition():  # noqa: ASYNC110 - other processes change it
            await trio.sleep(0.5)
        return
    raise AssertionError(f"{what} did not happen within {within_s} s")


class Jobs:
    """A quiet request and a quiet stream at a time, which Bob answers when the test says so."""

    def __init__(self, nursery, ann: Client, bob: Client, bob_id: str) -> None:
        self._nursery, self._ann, self._bob_id = nursery, ann, bob_id
        self._begun, self._finish = trio.Semaphore(0), trio.Event()
        self.outcomes = {}
        """For each way, once it has ended: Bob's answer, or the error."""

        @bob.on_request("job")
        async def job(_request):
            return await self._work()

        @bob.on_stream("job", concurrency=16)
        async def streamed_job(stream):
            await stream.send(await self._work())

    async def _work(self):
        finish = self._finish
        self._begun.release()
        await finish.wait()
        return b"done"

    async def start(self):
        async def request():
            return await self._ann.request(self._bob_id, "job", b"", timeout_s=3_600)

        async def stream():
            async with self._ann.stream(self._bob_id, "job", idle_timeout_s=math.inf) as opened:
                return b"".join([item async for item in opened])

        async def run(call):
            try:
                self.outcomes[call.__name__] = await call()
            except Dep2pError as error:
                self.outcomes[call.__name__] = error

        self._finish, self.outcomes = trio.Event(), {}
        for call in (request, stream):
            self._nursery.start_soon(run, call)
            with trio.move_on_after(60) as waiting:
                await self._begun.acquire()
            assert not waiting.cancelled_caught, f"the {call.__name__} did not begin: {self.outcomes}"

    async def finish(self):
        async def have_ended():
            return len(self.outcomes) == 2

        self._finish.set()
        await until("the end of the jobs", have_ended, 90)
        return self.outcomes


class Flows:
    """Numbered messages. An error of a call that the manual says continues fails the test."""

    WAYS = ("session", "queue consumer", "reliable publish", "reliable send")

    def __init__(self, ann: Client, bob: Client, bob_id: str) -> None:
        self._ann, self._bob, self._bob_id = ann, bob, bob_id
        self.sent, self.arrived = defaultdict(int), defaultdict(list)
        self.is_sending = True

    async def start(self, nursery):
        ann, bob = self._ann, self._bob
        await bob.queues.of().create("numbers")
        bob.sessions.serve("numbers", lambda session: self._send("session", session.push))

        @bob.on_notify("numbers")
        async def notified(notification):
            self.arrived["reliable send"].append(int(notification.body))

        await bob.handlers_ready()
        for read in (self._read_session, self._consume, self._subscribe):
            await nursery.start(read)
        sends = {
            "queue consumer": lambda body: bob.queues.of().publish("numbers", body),
            "reliable publish": lambda body: ann.publish_reliably("numbers", body, critical_peers=[self._bob_id]),
            "reliable send": lambda body: ann.send(self._bob_id, "numbers", body, reliable=True),
        }
        for way, send in sends.items():
            nursery.start_soon(self._send, way, send)

    async def _send(self, way, send):
        for number in itertools.count():
            while not self.is_sending:  # noqa: ASYNC110
                await trio.sleep(_INTERVAL_S)
            self.sent[way] += 1
            await send(b"%d" % number)
            await trio.sleep(_INTERVAL_S)

    async def _read_session(self, task_status):
        async with self._ann.sessions.open(self._bob_id, "numbers") as session:
            task_status.started()
            async for push in session:
                self.arrived["session"].append(int(push.body))

    async def _consume(self, task_status):
        async with self._ann.queues.at(self._bob_id).consume("numbers", "workers") as messages:
            task_status.started()
            async for message in messages:
                self.arrived["queue consumer"].append(int(message.body))
                with suppress(Dep2pError):  # the message then comes again
                    await message.finish()

    async def _subscribe(self, task_status):
        async with self._bob.subscribe("numbers") as messages:
            task_status.started()
            async for message in messages:
                assert not isinstance(message, Lagged), message
                self.arrived["reliable publish"].append(int(message.body))

    async def catch_up(self, within_s):
        """Wait until everything that was sent so far has arrived."""
        for way, count in dict(self.sent).items():

            async def has_arrived(way=way, count=count):
                return set(range(count)) <= set(self.arrived[way])

            await until(f"the arrival of each message by {way}", has_arrived, within_s)

    def assert_in_order(self):
        assert self.arrived["session"] == list(range(self.sent["session"]))
        for way in ("reliable publish", "reliable send"):
            assert list(dict.fromkeys(self.arrived[way])) == list(range(self.sent[way])), way


class FileByCommand:
    """One large file, with one `dep2p stream send`."""

    def __init__(self, folder: Path, ann: LabDaemon, bob: LabDaemon) -> None:
        self._source, self._inbox, self._ann, self._bob = folder / "video.mkv", folder / "inbox", ann, bob

    async def start(self, bob_id: str) -> None:
        async def is_waiting():
            return "waiting for files" in self._bob_log()

        with self._source.open("wb") as file:
            for _ in range(_FILE_MIB):
                file.write(os.urandom(1 << 20))
        self._bob.background("stream", "receive", str(self._inbox))
        await until("the receiver's start", is_waiting, 90)
        self._command = self._ann.background("stream", "send", bob_id, str(self._source), "--json")

    def _bob_log(self) -> str:
        return (self._bob.data_dir / "lab.log").read_text()

    @property
    def failures(self) -> int:
        """The interruptions that the receiver has reported."""
        return self._bob_log().count("the partial file is kept")

    async def advance(self, within_s: float, *, may_end: bool = False) -> None:
        """Wait for more than the one batch that the receiver may have held in memory."""

        def held_bytes():
            with suppress(FileNotFoundError):  # the part has become the file
                return sum(part.stat().st_size for part in self._inbox.glob("*.part"))
            return 0

        async def has_advanced():
            has_ended = self._command.poll() is not None
            assert may_end or not has_ended, self._ann.log()
            return has_ended or held_bytes() > before_bytes + (2 << 20)

        before_bytes = held_bytes()
        await until("the file's progress", has_advanced, within_s)

    async def finish(self) -> None:
        while self._command.poll() is None:
            await self.advance(90, may_end=True)
        assert self._command.returncode == 0, self._ann.log()
        (result,) = [line for line in (self._ann.data_dir / "lab.log").read_text().splitlines() if '"sha256"' in line]
        assert json.loads(result)["started_at_bytes"] == 0
        assert [each.name for each in self._inbox.iterdir()] == [self._source.name]
        assert cmp(self._source, self._inbox / self._source.name, shallow=False)
        for each in (self._source, self._inbox / self._source.name):
            each.unlink()
