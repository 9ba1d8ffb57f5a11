"""What `test_producer.py` shares with other tests."""

from collections.abc import Callable
from typing import cast

from tests.client.queues.push_consumer_setup import INFO
from tests.client.scripted_daemon import Answer, Call, ScriptedDaemon

Fields = dict[str, object]


# A daemon that goes away


class Broker:
    """The queue ``jobs`` behind a scripted daemon: it notes publishes, and knows numbers that come again."""

    def __init__(self, daemon: ScriptedDaemon) -> None:
        self.daemon = daemon
        self.batches: list[Fields] = []
        self.taken: list[str] = []
        self.known: dict[tuple[str, int], list[str]] = {}
        self.faults: list[Callable[[Call], Answer]] = []
        """For the next publishes: what comes in place of the answer."""
        daemon.answer = self.answer

    def answer(self, call: Call) -> Answer:
        if call.method == "GET":
            return Answer(fields=INFO)
        if call.path.endswith("/destinations"):
            return Answer(fields={"destinations": ["1 node shard"]})
        self.batches.append(call.json)
        return self.faults.pop(0)(call) if self.faults else self.take(call)

    def take(self, call: Call) -> Answer:
        given = call.json
        bodies = [each["body"] for each in cast(list[dict[str, str]], given["messages"])]
        number = (cast(str, given.get("publisher", "")), cast(int, given.get("number", 0)))
        ids = self.known.get(number)
        if ids is None:
            ids = [f"{len(self.taken) + n:016x}" for n in range(len(bodies))]
            self.taken += bodies
            if number[1]:
                self.known[number] = ids
        return Answer(201, fields={"ids": ids})

    def lose_answer(self, call: Call) -> Answer:
        """Take the batch; its answer is lost."""
        self.take(call)
        return Answer(cut=True)
