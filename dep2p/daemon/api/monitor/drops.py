"""Reads the counters of drops, delays and refusals, and turns their recent rises into findings."""

import math
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.control.monitor import AnyRow, Attention, BacklogRow
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.monitor.drop_counters import SHOWN, ShownCounters, shown_as
from dep2p.daemon.recent_counts import WINDOW_MINUTES, CountKey, Rise
lazy from dep2p.protocols.mqtt.broker import MqttBroker

_LASTING_MINUTES: Final = 3
_COUNTERS_NAMED: Final = 3


def read_drops(control: Control, node_counts: Mapping[str, int]) -> dict[CountKey, Rise]:
    """Take a reading of the counters that `check` shows, and return their recent rises."""
    counts = Counter[CountKey]()

    def add(prefix: str, found: Mapping[str, int], queue: str = "") -> None:
        for name, count in found.items():
            if count and shown_as(prefix + name):
                counts[CountKey(prefix + name, queue)] += count

    add("", node_counts)
    # These gaps are among the node's losses, which `check` shows until they are acknowledged.
    add("", {"captures_gaps": -node_counts.get("captures_removals_recorded", 0)})
    add("control_", control.counts)
    add("control_", {"connections_refused": control.refused(), "log_lines_dropped": control.log_lines_dropped()})
    add("nsq_", {} if control.nsq is None else control.nsq.counts)
    add("mqtt_", {} if control.mqtt is None else control.mqtt.counts)
    engine = control.node.queue_store.engine
    for queue in () if engine is None else engine.registry.queues.values():
        add("queue_", queue.counts, queue.name)
        for channel in queue.channels.values():
            add("queue_", channel.counts, queue.name)
    control.recent_drops.add(counts, trio.current_time())
    return control.recent_drops.rises()


def ends_soon(rises: Mapping[CountKey, Rise]) -> bool:
    """Whether a finding may be about to end. A rise has the time of its reading, so readings must then be frequent."""
    return any(
        (entry := shown_as(key.name)) is not None and rise.quiet_s < entry.ends_after_s < math.inf
        for key, rise in rises.items()
    )


def _with_queue(todo: str, name: str, queues: Sequence[AnyRow]) -> str:
    """Put a queue into the commands of a remedy, unless that could be the wrong one, or a shard."""
    if " QUEUE" not in todo:
        return todo
    rows = [each for each in queues if isinstance(each, BacklogRow) and each.name == name]
    if len(rows) != 1 or rows[0].name_note:
        return todo
    return todo.replace(" QUEUE", " " + shlex.join([name, *(("--realm", rows[0].realm) if rows[0].realm else ())]))


def _with_clients(finding: Attention, rises: Sequence[tuple[CountKey, Rise]], broker: "MqttBroker") -> Attention:
    """Name the MQTT clients whose messages were dropped, and link to those that still have a session."""
    named = (broker.space.clients_of(key.name.removeprefix("mqtt_"), rise.amount) for key, rise in rises)
    if not (clients := list(dict.fromkeys(chain.from_iterable(named)))):
        return finding
    names = ", ".join(repr(each[:80]) for each in clients[:_COUNTERS_NAMED])
    text = f"{finding.text}, lately for {names}{' and others' if clients[_COUNTERS_NAMED:] else ''}"
    if not (present := [each for each in clients if broker.namesakes.of(each)]):
        return replace(finding, text=text)
    return replace(finding, text=text, table="mqtt", filter="" if present[1:] else present[0][:256])


def drop_findings(
    rises: Mapping[CountKey, Rise], queues: Sequence[AnyRow] = (), broker: "MqttBroker | None" = None
) -> Iterator[Attention]:
    """Yield a finding for each entry of the table whose counters have risen. ``queues``: the rows of that table."""
    by_entry: dict[ShownCounters | None, list[tuple[CountKey, Rise]]] = {}
    for key, rise in rises.items():
        by_entry.setdefault(shown_as(key.name), []).append((key, rise))
    for entry in SHOWN:
        found = sorted(by_entry.get(entry, ()), key=lambda each: -each[1].amount)
        minutes = {minute for _, rise in found for minute in rise.minutes}
        if len(minutes) < (_LASTING_MINUTES if entry.only_if_lasting else 1):
            continue
        if sum(rise.amount for _, rise in found) < entry.rise_min:
            continue
        if all(rise.quiet_s >= entry.ends_after_s for _, rise in found):
            continue
        named = [
            key.name + ("" if entry.counts_tries else f" +{rise.amount:,}") + (f" in {key.queue}" if key.queue else "")
            for key, rise in found[:_COUNTERS_NAMED]
        ]
        more = f" and {len(found) - len(named):,} more" if len(found) > len(named) else ""
        text = f"{entry.text} (last {WINDOW_MINUTES} minutes: {', '.join(named)}{more})"
        todo = _with_queue(entry.todo, found[0][0].queue, queues)
        finding = Attention(kind=entry.kind, cause=entry.cause, level="warn", text=text, todo=todo, table=entry.table)
        yield finding if broker is None else _with_clients(finding, found, broker)
