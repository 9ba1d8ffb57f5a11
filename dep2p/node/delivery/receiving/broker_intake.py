"""Passes received publishes to this node's MQTT broker, and knows whether one is still to start.

| The broker is | When | Its messages |
|---|---|---|
| running | `BrokerIntake.reader` is set | go to its sessions |
| expected | it has announced itself, or it ran before a restart less than `RETURN_S` ago | stay unacknowledged |
| off | otherwise | go only to the other readers, and its jobs are rejected |
"""

import math
from collections.abc import Sequence
from typing import Final, Protocol

import trio
from msgspec import msgpack

from dep2p.base.restart_times import RETURN_S
from dep2p.base.topic_patterns import matches
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.base.journal import STORE_RETRY_S
from dep2p.node.delivery.context import DeliveryContext
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode

_NOTE: Final = "broker"


class BrokerReader(Protocol):
    """The interface through which reliable publishes reach this node's MQTT broker."""

    async def take(self, arrivals: Sequence[Arrival]) -> None:
        """Give messages to the sessions as they have room, once each, and set ``is_kept`` for those that they want."""

    def skip_unwanted(self, arrivals: Sequence[Arrival], topics: set[str]) -> bool:
        """Skip a batch from one link if the broker needs none of its topics. Returns whether it was skipped."""
        ...

    def note_unwanted(self, arrival: Arrival) -> None:
        """Set the ``departure`` of a message that no session wants, if its client has moved."""

    def take_jobs(self, jobs: Sequence[Arrival]) -> None:
        """Give jobs to their shared subscriptions, once each, and set the ``refusal`` of those that are not taken."""

    def answer_for_jobs(self, questions: Sequence[Arrival]) -> None:
        """Acknowledge a sender's spare copy of each job once the broker no longer has that job."""

    async def stored(self) -> bool:
        """Wait until the sessions have committed the messages taken so far. Returns False if the broker stops first."""
        ...


class BrokerIntake:
    """The MQTT broker's part in receiving."""

    def __init__(self, context: DeliveryContext) -> None:
        self.reader: BrokerReader | None = None
        """The broker, while it runs."""
        self._context = context
        self._due_s = trio.current_time() + RETURN_S

    def expect(self, names: list[str] | None = None) -> None:
        """Announce that an MQTT broker will start, so that its messages stay unacknowledged until `reader` is set.

        ``names`` are the filters that it subscribes to. They are stored, so that matching messages also wait for up to
        `RETURN_S` after a restart. None keeps the stored filters.
        """
        self._due_s = math.inf
        if names is not None:
            self._context.note(_NOTE, msgpack.encode(names) if names else None)

    def names(self) -> list[str]:
        """Return the MQTT broker's filters, as `expect` last stored them."""
        return msgpack.decode(self._context.notes.get(_NOTE, b"\x90"), type=list[str])

    def is_expected(self, topic: str) -> bool:
        """Whether a broker that reads the topic has yet to start."""
        if self.reader is not None or _NOTE not in self._context.notes:
            return False
        if trio.current_time() >= self._due_s:  # its listener was turned off
            self._context.note(_NOTE, None)
            return False
        return any(matches(name, topic) for name in self.names())

    @property
    def has_filters(self) -> bool:
        """Whether filters are stored, so that a broker which does not run may be expected."""
        return _NOTE in self._context.notes

    def skip_unwanted(self, arrivals: Sequence[Arrival], topics: set[str]) -> bool:
        """Skip a batch from one link if no broker needs any of its topics. Returns whether it was skipped."""
        return not self.has_filters if self.reader is None else self.reader.skip_unwanted(arrivals, topics)

    async def give_jobs(self, jobs: list[Arrival]) -> None:
        """Give jobs for shared subscriptions to the MQTT broker, and confirm or reject each after its commit.

        If no broker runs or is expected, all are rejected.
        """
        source = jobs[0].source
        while not source.is_over:
            if (broker := self.reader) is not None:
                broker.take_jobs([each for each in jobs if not each.refusal])
                if await broker.stored():
                    for each in jobs:
                        source.answer(each, "rejected" if each.refusal else "kept", each.refusal)
                    return
            elif trio.current_time() >= self._due_s:
                for each in jobs:
                    source.answer(
                        each,
                        "rejected",
                        MessageOutcome(OutcomeCode.READER_GONE, "the member no longer has an MQTT listener"),
                    )
                return
            await trio.sleep(STORE_RETRY_S)

    async def ask(self, questions: list[Arrival]) -> None:
        """Pass a sender's queries about its stored jobs to the MQTT broker.

        Without a broker they stay unanswered, so the sender eventually moves the jobs to another site.
        """
        while self.reader is None and not questions[0].source.is_over:  # noqa: ASYNC110  (a retry)
            await trio.sleep(STORE_RETRY_S)
        if self.reader is not None:
            self.reader.answer_for_jobs(questions)
