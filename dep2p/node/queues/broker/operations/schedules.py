"""The schedules of this node's queues: one task for each publishes its runs.

A run is published under its time as a producer's number, and its progress is stored afterwards. After a crash or a
failover between the two, the queue knows the number. Reasons: docs/design/queues.md.
"""

import dataclasses
import logging
from collections.abc import Callable, Container
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import asdict, replace

from dep2p.base.seams import entropy
from dep2p.control.encoding import decode_headers, encode_headers
from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    PartitionMovedError,
    QueueAccessError,
    QueueFullError,
    QueueMessageNotFoundError,
    StreamClosedError,
)
from dep2p.node.queues.broker.interfaces import OperatingEngine
from dep2p.node.queues.broker.operations.timetable import Timetable
from dep2p.node.queues.types import new_messages
from dep2p.protocols.queues.admin import Done
from dep2p.protocols.queues.attributes import encode_attributes, encode_options, readable_attributes
from dep2p.protocols.queues.flow.schedule import FormerProgress, StoredSchedule, schedule_key
from dep2p.protocols.queues.message import author_mark
from dep2p.protocols.queues.names import check_name
from dep2p.protocols.queues.operations.schedules import DeleteSchedule, ScheduleInfo, ScheduleList, SetSchedule
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.protocols.queues.wire.frames import WireMessage
from dep2p.protocols.timing.backoff import Backoff
from dep2p.protocols.timing.steady_clock import EARLIEST_S

logger: logging.Logger = logging.getLogger("dep2p.queues")

_PER_QUEUE_MAX: Final = 1_000
_OF_ANY_SIZE_MAX: Final = 100
_QUEUE_BYTES_MAX: Final = 1_048_576
"""Bounds the messages of a queue with more than `_OF_ANY_SIZE_MAX` schedules, because one frame lists them all."""
_PER_NODE_MAX: Final = 10_000
_MESSAGE_BYTES_MAX: Final = 16_384
_LOOK_S: Final = 30.0
"""The interval for checking the wall clock, which jumps after the machine has slept."""
_FORMER_MAX: Final = 8
"""The most rewinds that a schedule remembers: the last, and those that had come furthest."""
_BACKOFF: Final = Backoff(first_s=0.5, max_s=10.0)


@dataclasses.dataclass(slots=True)
class _ScheduleTask:
    """The task of one schedule."""

    wake: trio.Event = dataclasses.field(default_factory=trio.Event)
    problem: str = ""


class QueueSchedules:
    """The schedules of one engine."""

    def __init__(self, engine: OperatingEngine, removed_authors: Container[bytes]) -> None:
        self._removed_authors = removed_authors
        self._engine = engine
        self._tasks: dict[tuple[Queue, str], _ScheduleTask] = {}

    def start(self) -> None:
        """Start the stored schedules, when the engine runs."""
        for queue in self._engine.registry.queues.values():
            for name in queue.schedules:
                self._wake(queue, name)

    def listing(self, queue: Queue) -> ScheduleList:
        """List the schedules of a queue."""
        return ScheduleList(schedules=tuple(self._info(queue, *each) for each in sorted(queue.schedules.items())))

    def orphaned(self, queue: Queue) -> list[str]:
        """Return the names of a queue's schedules that publish nothing, because their members were removed."""
        return [name for name, each in queue.schedules.items() if self._removal_problem(queue, each)]

    async def set(self, namespace: str, request: SetSchedule, set_by: str = "") -> ScheduleInfo:
        """Make or replace a schedule. Raises ``ValueError``, MessageTooLargeError, QueueFullError, StoreError."""
        name, now_s = request.schedule, self._now_s
        queue = await self._engine.loaded(namespace, request.queue)
        new = StoredSchedule(
            timing=request.timing,
            body=request.body,
            attributes=_checked_attributes(queue, request),
            publisher=entropy.token_bytes(16),
            made_s=now_s,
            set_by=set_by,
            next_s=Timetable(request.timing, now_s).after(now_s),
        )
        if not new.next_s:
            raise ValueError(f"{request.timing.cron!r} matches no day in the next 50 years")
        _message(name, new, new.next_s)  # raises now what each run would raise

        def edit(old: StoredSchedule | None) -> StoredSchedule:
            if old is None and (len(queue.schedules) >= _PER_QUEUE_MAX or len(self._tasks) >= _PER_NODE_MAX):
                raise QueueFullError(
                    f"a queue has at most {_PER_QUEUE_MAX} schedules, and a node {_PER_NODE_MAX}: delete some"
                )
            kept = (queue.schedules | {name: new}).values()
            if len(kept) > _OF_ANY_SIZE_MAX and sum(len(s.body) + len(s.attributes) for s in kept) > _QUEUE_BYTES_MAX:
                raise QueueFullError(
                    f"in a queue with more than {_OF_ANY_SIZE_MAX} schedules, their messages have at most "
                    f"{_QUEUE_BYTES_MAX} bytes together: use smaller messages, or a second queue"
                )
            if old is None or replace(old.timing, missed=new.timing.missed) != new.timing:
                return new
            return replace(old, timing=new.timing, body=new.body, attributes=new.attributes, set_by=set_by)

        await self._store(queue, name, edit)
        return self._info(queue, name, queue.schedules.get(name, new))

    async def delete(self, namespace: str, request: DeleteSchedule) -> Done:
        """Delete a schedule. Raises QueueMessageNotFoundError, StoreError."""
        queue = await self._engine.loaded(namespace, request.queue)
        if request.schedule not in queue.schedules:
            known = ", ".join(sorted(queue.schedules)[:20]) or "none"
            raise QueueMessageNotFoundError(
                f"the queue {queue.name!r} has no schedule {request.schedule[:80]!r} (schedules: {known})"
            )
        await self._store(queue, request.schedule, lambda _old: None)
        return Done()

    @property
    def _now_s(self) -> int:
        return self._engine.wall_us() // 1_000_000

    async def _store(
        self, queue: Queue, name: str, edit: Callable[[StoredSchedule | None], StoredSchedule | None]
    ) -> None:
        def plan(changes: QueueChanges) -> Callable[[], None]:
            new = edit(changes.queue.schedules.get(name))
            key = schedule_key(changes.queue.partition_ids[0], name)
            changes.batch.definitions[key] = None if new is None else msgspec.json.encode(new)

            def apply() -> None:
                if new is None:
                    changes.queue.schedules.pop(name, None)
                else:
                    changes.queue.schedules[name] = new
                self._wake(changes.queue, name)

            return apply

        await self._engine.change(queue.namespace, queue.name, plan)

    async def _note(self, queue: Queue, name: str, before: StoredSchedule, after: StoredSchedule) -> bool:
        """Store progress, unless the schedule's times have changed. Returns whether it is still the same schedule."""

        def edit(old: StoredSchedule | None) -> StoredSchedule | None:
            if old is None or old.publisher != before.publisher:
                return old
            return replace(after, timing=old.timing, body=old.body, attributes=old.attributes, set_by=old.set_by)

        await self._store(queue, name, edit)
        return not queue.is_deleted and queue.schedules.get(name) == after

    def _wake(self, queue: Queue, name: str) -> None:
        if (queue, name) in self._tasks:
            self._tasks[queue, name].wake.set()
        elif self._engine.start_soon(partial(self._follow, queue, name), f"the schedule {name!r} of {queue.name!r}"):
            self._tasks[queue, name] = _ScheduleTask()

    async def _follow(self, queue: Queue, name: str) -> None:
        task, failures = self._tasks[queue, name], 0
        try:
            while not queue.is_deleted and (schedule := queue.schedules.get(name)) is not None and schedule.next_s:
                wait_s = schedule.next_s - self._engine.wall_us() / 1e6
                try:
                    if wait_s <= 0:
                        await self._run_due(queue, name, schedule)
                    elif await self._rewind(queue, name, schedule):
                        continue
                    task.problem, failures = "", 0
                except (Dep2pError, ValueError) as error:
                    if not failures:
                        logger.warning("the schedule %r of the queue %r is stalled: %s", name, queue.name, error)
                    task.problem, failures = str(error)[:500], failures + 1
                    wait_s = _BACKOFF.after(failures)
                task.wake = trio.Event()
                with trio.move_on_after(min(_LOOK_S, max(0.001, wait_s))):
                    await task.wake.wait()
        finally:
            del self._tasks[queue, name]

    async def _rewind(self, queue: Queue, name: str, schedule: StoredSchedule) -> bool:
        """Restart from now if a clock that was ahead has moved the schedule past two or more runs; return whether
        it did. A single run that was published early is not repeated."""
        now_s = self._now_s
        made_s = min(schedule.made_s, now_s)
        table = Timetable(schedule.timing, made_s)
        next_s = table.after(now_s)
        if now_s < EARLIEST_S or next_s >= schedule.next_s or not 0 < table.after(next_s) < schedule.next_s:
            return False
        # As another producer: the queue would refuse the lower numbers of the same one.
        rewound = replace(schedule, made_s=made_s, next_s=next_s, publisher=entropy.token_bytes(16))
        furthest = sorted(schedule.former, key=lambda each: -each.reached_s)[: _FORMER_MAX - 1]
        former = (*furthest, msgspec.convert(schedule, FormerProgress, from_attributes=True))
        await self._note(queue, name, schedule, replace(rewound, last_s=min(schedule.last_s, now_s), former=former))
        logger.warning("the clock has gone back: the schedule %r of the queue %r is restarting", name, queue.name)
        return True

    async def _undo_rewind(self, queue: Queue, name: str, schedule: StoredSchedule) -> bool:
        """Return to the former progress if the clock has jumped over it, as when NTP corrects a machine without a clock
        battery. Forget it if the clock has got there run by run. Returns whether the schedule has changed."""
        now_s = self._now_s
        passed = [each for each in schedule.former if each.reached_s <= now_s]
        if not passed:
            return False
        furthest = max(passed, key=lambda each: each.reached_s)
        changed = replace(schedule, former=tuple(each for each in schedule.former if each not in passed))
        is_late = now_s - schedule.next_s > _LOOK_S
        if schedule.next_s < furthest.reached_s or (is_late and schedule.next_s < furthest.next_s):
            changed = replace(changed, **asdict(furthest))
            logger.warning(
                "the clock has jumped forward: the schedule %r of the queue %r skips the times that it had already "
                "passed before the clock went back",
                name,
                queue.name,
            )
        await self._note(queue, name, schedule, changed)
        return True

    async def _run_due(self, queue: Queue, name: str, schedule: StoredSchedule) -> None:
        if await self._undo_rewind(queue, name, schedule):
            return
        runs, missed, following_s = Timetable(schedule.timing, schedule.made_s).due(schedule.next_s, self._now_s)
        times = [*runs, following_s]
        if missed:
            before, schedule = schedule, replace(schedule, next_s=times[0], missed=schedule.missed + missed)
            if not await self._note(queue, name, before, schedule):
                return
            queue.counts["schedule_runs_missed"] += missed
            if not self._tasks[queue, name].problem:
                logger.warning("the schedule %r of the queue %r has missed %d runs", name, queue.name, missed)
        for next_s in times[1:]:
            if not await self._publish(queue, name, schedule):
                return
            queue.counts["schedule_runs"] += 1
            before = schedule
            schedule = replace(before, next_s=next_s, last_s=before.next_s, runs=before.runs + 1)
            if not await self._note(queue, name, before, schedule):
                return

    async def _publish(self, queue: Queue, name: str, schedule: StoredSchedule) -> bool:
        """Publish the next run. Returns False when it has stored another destination instead."""
        messages, number = [_message(name, schedule, schedule.next_s)], (schedule.publisher, schedule.next_s)
        realm = self._engine.realms.get(queue.namespace)
        author = author_mark(queue.namespace, schedule.set_by) if schedule.set_by else b""
        if problem := self._removal_problem(queue, schedule):
            raise QueueAccessError(problem)
        if realm is None and (author or queue.locations):
            raise StreamClosedError("this node has not joined the queue's realm")
        if realm is None or not queue.locations:
            if realm is not None:
                realm.admit_bytes(queue.name, len(schedule.body))
            new = new_messages(messages)
            await self._engine.publish(queue.namespace, queue.name, new, timeout_s=1.0, publisher=number, author=author)
            return True
        moved = PartitionMovedError("the partition of its message is moving")
        if schedule.destination:
            try:
                await realm.distributed(queue.name).publish_sequenced(schedule.destination, messages, number)
                return True
            except PartitionMovedError as error:
                moved = error
        (destination,) = await realm.distributed(queue.name).destinations(messages, is_stale=True)
        if destination == schedule.destination:
            raise moved
        await self._note(queue, name, schedule, replace(schedule, destination=destination))
        return False

    def _removal_problem(self, queue: Queue, schedule: StoredSchedule) -> str:
        """Return why the schedule publishes nothing, if the member that set it was removed; else an empty text."""
        if schedule.set_by and author_mark(queue.namespace, schedule.set_by) in self._removed_authors:
            return f"the removed member {schedule.set_by} created it: set it again, or delete it"
        return ""

    def _info(self, queue: Queue, name: str, schedule: StoredSchedule) -> ScheduleInfo:
        attributes, task = readable_attributes(schedule.attributes), self._tasks.get((queue, name))
        return ScheduleInfo(
            name=name,
            timing=schedule.timing,
            body=schedule.body,
            key=attributes.key,
            tags=attributes.tags,
            priority=attributes.priority,
            headers_json=encode_headers(attributes.headers),
            next_s=schedule.next_s,
            last_s=schedule.last_s,
            runs=schedule.runs,
            missed=schedule.missed,
            problem=self._removal_problem(queue, schedule) or ("" if task is None else task.problem),
        )


def _checked_attributes(queue: Queue, request: SetSchedule) -> bytes:
    check_name(request.schedule, "schedule")
    if queue.serves is not None or queue.move.number:
        raise ValueError(f"{queue.name!r} is one partition of a queue: set the schedule on that queue")
    if request.key and request.priority and queue.options.order == "strict":
        raise ValueError(
            f"the queue {queue.name!r} preserves order per key: a message with a key cannot have a priority"
        )
    headers = decode_headers(request.headers)
    attributes = encode_options(key=request.key, tags=request.tags, priority=request.priority, headers=headers)
    if len(request.body) > (most := _MESSAGE_BYTES_MAX - len(attributes)):
        raise MessageTooLargeError(
            f"the body of this schedule has {len(request.body)} bytes: at most {most}. No setting raises that limit "
            "of schedules, so store the data elsewhere and name it in the message"
        )
    if len(request.body) > queue.options.message_bytes_max:
        raise queue.too_large(len(request.body))
    return attributes


def _message(name: str, schedule: StoredSchedule, run_s: int) -> WireMessage:
    attributes = readable_attributes(schedule.attributes)
    headers = {**attributes.headers, "schedule": name, "scheduled_s": run_s}
    return WireMessage(encode_attributes(dataclasses.replace(attributes, headers=headers)), schedule.body)
