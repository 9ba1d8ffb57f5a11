"""What `test_tracing.py` shares with other tests."""

from pathlib import Path
from typing import Any

from dep2p import Node
from dep2p.node.tracing.settings import TraceSettings
from dep2p.traces.files import read_events, trace_files

BARE = TraceSettings(snapshot_s=0, clock_s=0)


def events_in(directory: Path, node: Node | None = None) -> list[dict[str, Any]]:
    """All events of the complete files, of one node or of all."""
    return [
        event
        for path in trace_files([directory])
        for event in read_events(path)
        if node is None or event["node"] == node.peer_id
    ]


def of_kind(events: list[dict[str, Any]], *kinds: str) -> list[dict[str, Any]]:
    """Without restated events, which a test gets if it runs past a full hour."""
    return [event for event in events if event["kind"] in kinds and event.get("reason") != "restated"]


def assert_whole(events: list[dict[str, Any]]) -> None:
    """One run, from its start to its end in order, with no number missing."""
    assert [event["seq"] for event in events] == list(range(len(events)))
    assert [event["kind"] for event in (events[0], events[-1])] == ["node_start", "node_stop"]
    assert len({event["node"] for event in events}) == 1
