"""Gives the jobs of subscription groups to this node's workers. Their authors have chosen this node for them.

Invariant: a job is with at most one worker, and only that worker's verdict settles it. Another subscription that gets
the same message has a copy of its own, so it neither confirms a job nor delays one.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.delivery.arrival import Arrival, TopicVerdict, public_message
from dep2p.delivery.context import DeliveryContext
from dep2p.gossipsub.topic_types import TopicMessage
from dep2p.protocols.delivery.readers.rows import group_key_of
from dep2p.pubsub.service import PubSub
from dep2p.pubsub.subscription import Subscription
from dep2p.storage.delivery_store import OVERHEAD_BYTES

_ROOM_CHECK_S: Final = 1.0
"""A worker also makes room by reading plain publishes, which nothing reports."""


class _Job(Struct):
    message: TopicMessage
    arrivals: list[Arrival]
    """One for each place in a lane at which it has come."""

    @property
    def size_bytes(self) -> int:
        return len(self.message.body) + OVERHEAD_BYTES


class _GroupJobs:
    """The unsettled jobs of one group. It is the `MessageOutcomes` of its workers."""

    def __init__(self, workers: dict[Subscription, None], resend: Callable[[str], None]) -> None:
        self.workers = workers
        self.jobs: dict[bytes, _Job] = {}
        self.waiting: deque[_Job] = deque()
        self.size_bytes = 0
        self.changed = WaitQueue()
        self._resend = resend

    def hand_out(self) -> None:
        while self.waiting and self.workers:
            job, worker = self.waiting[0], min(self.workers, key=len)
            if not worker.has_room(len(job.message.body)):
                return
            self.workers[worker] = self.workers.pop(worker)  # among equals, the next job goes to another
            worker.put_job(self.waiting.popleft().message, self)
        while self.waiting:
            self._leave_to_author(self.waiting.popleft().message)

    def _leave_to_author(self, message: TopicMessage) -> None:
        self._settle(message.id, "unsubscribed")
        self._resend(message.topic)

    def _settle(self, message_id: bytes, verdict: TopicVerdict, reason: str = "") -> None:
        job = self.jobs.pop(message_id)
        self.size_bytes -= job.size_bytes
        for each in job.arrivals:
            each.source.settle(each, verdict, reason)
        self.changed.wake_all()

    def message_handled(self, *message_ids: bytes) -> None:
        for each in message_ids:
            self._settle(each, "handled")

    def message_failed(self, message_id: bytes, reason: str) -> None:
        self._settle(message_id, "rejected", reason)

    def message_returned(self, message_id: bytes) -> None:
        self.waiting.append(self.jobs[message_id])
        self.changed.wake_all()


class JobFeed:
    """``resend``: has the senders repeat what waits for a topic."""

    def __init__(self, context: DeliveryContext, pubsub: PubSub, resend: Callable[[str], None]) -> None:
        self._context = context
        self._pubsub = pubsub
        self._resend = resend
        self._groups: dict[bytes, _GroupJobs] = {}

    def _workers(self, topic: str, key: bytes) -> dict[Subscription, None]:
        for state in self._pubsub.joined.matching(topic):
            for group, members in state.groups.items():
                if group_key_of(group.topic, group.group) == key:
                    return members
        return {}

    def _resend_if_served(self, key: bytes, topic: str) -> None:
        if self._workers(topic, key):
            self._resend(topic)

    async def offer(self, arrival: Arrival, key: bytes) -> None:
        """Take a job. It waits only while the group's jobs take too much memory."""
        source, message = arrival.source, arrival.message
        while key in self._groups and self._groups[key].size_bytes > self._context.limits.delivery_queue_bytes_max:
            await self._groups[key].changed.wait()
        if key in self._groups and (job := self._groups[key].jobs.get(message.id)) is not None:
            others = [each for each in job.arrivals if each.source.key != source.key]
            job.arrivals = [*others, arrival]
        elif arrival.refusal:
            source.settle(arrival, "rejected", arrival.refusal)
            return
        elif (workers := self._workers(message.topic, key)) and arrival.payload is not None:
            made = public_message(self._context, message, arrival.author, arrival.payload)
            self._add(key, workers, _Job(made, [arrival]))
        else:
            source.settle(arrival, "unsubscribed")
            return
        source.settle(arrival, "here")
        arrival.let_go()

    def _add(self, key: bytes, workers: dict[Subscription, None], job: _Job) -> None:
        if key not in self._groups:
            self._groups[key] = _GroupJobs(workers, partial(self._resend_if_served, key))
            self._context.start(partial(self._serve, key))
        group = self._groups[key]
        assert job.message.id not in group.jobs
        group.workers, group.jobs[job.message.id] = workers, job
        group.size_bytes += job.size_bytes
        group.waiting.append(job)
        group.changed.wake_all()
        self._context.counts["topic_messages_delivered_direct"] += 1

    async def _serve(self, key: bytes) -> None:
        group = self._groups[key]
        group.hand_out()
        while group.jobs:
            with trio.move_on_after(_ROOM_CHECK_S):
                await group.changed.wait()
            group.hand_out()
        assert not (group.waiting or group.size_bytes)
        del self._groups[key]
