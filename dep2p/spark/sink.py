"""What a task of a write does with its rows, and what remains for the driver's commit."""

from collections.abc import Iterable, Sequence
from contextlib import closing
from itertools import chain
from typing import Any, Final, NamedTuple

from dep2p.spark.connection import QueueConnection
from dep2p.spark.options import WriteOptions
from dep2p.spark.publishing import SinkProducer, header_values, sink_row, value_bytes
from dep2p.spark.sorted_rows import SinkRow

_PRODUCERS_MAX: Final = 512
"""Half of the producers that a queue remembers. Further tasks share one, on the driver."""

Cells = Sequence[Any]
"""The value, key, headers, order and topic of a row; None for a column that it lacks."""


class SinkTask(NamedTuple):
    """The identity of a task, which each of its attempts has. ``has_order``: the rows have the column ``order``."""

    query_id: str
    batch_id: int
    number: int
    has_order: bool = False


class HandedRows(NamedTuple):
    """Rows that the driver must sort together with those of other tasks."""

    producer: str
    batch_id: int
    rows: list[SinkRow]


def write_task(options: WriteOptions, task: SinkTask, given: Iterable[Cells]) -> HandedRows | None:
    """Publish the rows of a task, or return them for `commit_tasks`. Raises as `SinkProducer.publish` does."""
    rest = iter(given)
    if (first := next(rest, None)) is None:
        return None
    cells, query_id, batch_id = chain([first], rest), task.query_id, task.batch_id
    with closing(QueueConnection(options)) as connection:
        if not options.queue:
            _write_topics(connection, options, cells)
            return None
        # The driver finishes a batch that it has begun, before an upgrade or while the query had the column order.
        if task.has_order or SinkProducer(connection, options, query_id, batch_id).last_number():
            return HandedRows(query_id, batch_id, [sink_row(*each[:4]) for each in cells])
        if task.number >= _PRODUCERS_MAX:
            return HandedRows(f"{query_id}/tasks", batch_id, list(_ranked(cells, task)))
        SinkProducer(connection, options, f"{query_id}/task {task.number}", batch_id).publish(_ranked(cells, task))
        return None


def commit_tasks(options: WriteOptions, query_id: str, handed: Sequence[HandedRows]) -> None:
    """Publish the rows that tasks have returned. Raises as `SinkProducer.publish` does."""
    for name, batch_id in dict.fromkeys(each[:2] for each in handed):
        rows = (row for each in handed if each.producer == name for row in each.rows)
        with closing(QueueConnection(options)) as connection:
            SinkProducer(connection, options, name, batch_id).publish(rows, by_count=name == query_id)


def _ranked(cells: Iterable[Cells], task: SinkTask) -> Iterable[SinkRow]:
    """Rows without a key have no order to keep. Sorted by value, they may come in any order in the next attempt."""
    for rank, (value, key, headers, _, _) in enumerate(cells, task.number << 32):
        yield sink_row(value, key, headers, rank if key else 0)


def _write_topics(connection: QueueConnection, options: WriteOptions, cells: Iterable[Cells]) -> None:
    for value, _, headers, _, own_topic in cells:
        if not (topic := options.topic or own_topic):
            raise ValueError(f"a row's {options.topic_column} is null or empty, so it has no topic: filter it out")
        connection.publish(topic, value_bytes(value), header_values(headers), retain=options.retain)
