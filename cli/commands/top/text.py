"""A view of the monitor as text. Pure, but for the time zone."""

import time
from collections.abc import Callable
from typing import Final

from dep2p.cli.framework.render import byte_count, duration, short_peer, table
from dep2p.errors.outside_text import one_line
lazy from dep2p.control.monitor import MonitorColumn, MonitorRow, MonitorView, NodeFigures

_UNKNOWN: Final = "-"


def _number(value: float | None) -> str:
    return _UNKNOWN if value is None else f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 1):g}"


def _byte_rate(value: float | None) -> str:
    return _UNKNOWN if value is None else f"{byte_count(value)}/s"


def _time(value: float) -> str:
    try:
        return time.strftime("%m-%d %H:%M:%S", time.localtime(value))
    except OverflowError, OSError, ValueError:  # the time of a removal or an invite is only what its signer claims
        return _UNKNOWN


NUMBER_KINDS: Final[dict[str, Callable[[float], str]]] = {
    "count": _number,
    "number": _number,
    "bytes": byte_count,
    "byte_rate": _byte_rate,
    "ms": lambda value: f"{_number(value)} ms",
    "age": duration,
    "time": _time,
}


def cell_text(row: "MonitorRow", column: "MonitorColumn") -> str:
    """Return one cell, with the control characters of peers escaped."""
    value = getattr(row, f"{column.field}_label", None) or getattr(row, column.field, None)
    if value is None or value == "":
        return _UNKNOWN
    if column.kind == "peer":
        return one_line(f"{getattr(row, f'{column.field}_name', '')[:24]} …{value[-6:]}".lstrip())
    if column.kind in NUMBER_KINDS:
        return NUMBER_KINDS[column.kind](value) + ("+" if getattr(row, f"{column.field}_is_partial", False) else "")
    note = getattr(row, f"{column.field}_note", "")
    return one_line(f"{value} ({note})" if note else str(value))


def rates_line(figures: "NodeFigures") -> str:
    """Return the node's rates."""
    return (
        f"Rates     in {_number(figures.in_per_s)}/s ({_byte_rate(figures.in_bytes_per_s)})   "
        f"out {_number(figures.out_per_s)}/s ({_byte_rate(figures.out_bytes_per_s)})   "
        f"dropped {_number(figures.dropped_per_s)}/s"
    )


def head_lines(view: "MonitorView") -> list[str]:
    """Return the node in four lines, each with a label of ten columns."""
    figures, name = view.figures, one_line(f"{view.name} {short_peer(view.peer_id)}".lstrip())
    return [
        f"Node      {name}   {view.state}   up {duration(view.uptime_s)}   cpu {_number(figures.cpu_percent)} %",
        f"Members   {figures.members_up:,} of {figures.members_known:,} up   peers {figures.peers:,} "
        f"({figures.relayed:,} relayed)",
        rates_line(figures),
        f"Backlog   waiting {figures.waiting:,}   in flight {figures.in_flight:,}   dead {figures.dead:,}   "
        f"outbox {figures.outbox:,}   failed {figures.failed:,}"
        + (f"   only here {figures.unconfirmed:,}" if figures.unconfirmed else ""),
    ]


def view_text(view: "MonitorView") -> str:
    """Return the whole view, for a file or a ticket."""
    lines = [*head_lines(view), *(f"{each.level:10}{one_line(each.text)}" for each in view.attention)]
    if (page := view.table) is not None:
        rows = [[cell_text(row, column) for column in page.columns] for row in page.rows]
        right = [index for index, column in enumerate(page.columns) if column.kind in NUMBER_KINDS]
        lines += ["", table([column.title.upper() for column in page.columns], rows, right=right)]
        lines += [f"and {page.matching - len(rows):,} more"] if page.matching > len(rows) else []
    return "\n".join(lines)
