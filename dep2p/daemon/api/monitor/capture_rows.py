"""The rows of the tables ``captures`` and ``readers``."""

from collections.abc import Mapping

from dep2p.control.monitor import CaptureRow, NamedReaderRow
from dep2p.daemon.api.context import Control
lazy from dep2p.protocols.queues.queue import Queue
lazy from dep2p.protocols.queues.read_marks import reader_lags


def capture_row(control: Control, realm: str, queue: "Queue", names: Mapping[str, str]) -> CaptureRow:
    """Describe the history of a loaded capture. ``names`` has the names of members, by peer id."""
    captures = control.node.services(queue.namespace).captures
    copies = captures.copies_of(queue.name)
    readers = reader_rows(control, realm, queue, names)
    return CaptureRow(
        key=f"{realm}/{queue.name}",
        name=queue.name,
        realm=realm,
        topics=queue.options.capture,
        stored=queue.items + queue.kept_items,
        stored_bytes=queue.size_bytes + queue.kept_bytes,
        since_s=queue.retention.since_s,
        copies=", ".join(f"{names.get(each.node, '')} …{each.node[-6:]}".lstrip() for each in copies),
        unconfirmed=captures.unconfirmed(queue.name),
        readers=len(readers),
        lag=max((each.lag for each in readers), default=None),
        lag_is_partial=any(each.lag_is_partial for each in readers),
    )


def reader_rows(control: Control, realm: str, queue: "Queue", names: Mapping[str, str]) -> list[NamedReaderRow]:
    """List the durable names of a loaded queue, and the jobs that read it by offset."""
    engine = control.node.queue_store.engine
    assert engine is not None
    lags = control.node.services(queue.namespace).captures.durable_lags() if queue.options.capture else []
    durables = [
        NamedReaderRow(
            key=f"{realm}/{queue.name}/durable/{each.id}",
            name=each.name,
            queue=queue.name,
            realm=realm,
            kind="durable name",
            state=_state(
                each.lag,
                is_overtaken=each.is_overtaken,
                is_partial=each.is_lag_partial,
                is_failing=bool(each.set_aside),
            ),
            set_aside=each.set_aside,
            held_keys=each.held_keys,
            durable_id=each.id,
            lag=each.lag,
            lag_is_partial=each.is_lag_partial,
            topic=each.topic,
            peer=each.member,
            peer_name=names.get(each.member, ""),
            saved_s=each.saved_s,
        )
        for each in (lag.info for lag in lags if lag.queue == queue.name)
    ]
    jobs = [
        NamedReaderRow(
            key=f"{realm}/{queue.name}/job/{each.name}",
            name=each.name,
            queue=queue.name,
            realm=realm,
            kind="job",
            state=_state(each.lag, is_overtaken=each.is_overtaken),
            lag=each.lag,
        )
        for each in reader_lags(queue, engine.wall_us())
    ]
    return durables + jobs


def _state(lag: int, *, is_overtaken: bool, is_partial: bool = False, is_failing: bool = False) -> str:
    if is_overtaken:
        return "missed messages"
    if is_failing:
        return "failing"
    if lag:
        return "behind"
    return "may be behind" if is_partial else "up to date"
