"""Reports the feeds that the daemon has ended because their program stopped reading."""

import logging
from collections.abc import Sequence
from typing import Final

from dep2p.daemon.api.context import Control
from dep2p.daemon.asgi import Scope
from dep2p.daemon.http.connection import WAS_UNREAD
from dep2p.errors.outside_text import one_line
from dep2p.node.tracing.event_log import PROGRAM

_logger = logging.getLogger("dep2p.daemon.events")
_FEEDS_NAMED: Final = 3
_NAMING_FIELDS: Final = ("name", "accept", "durable", "group")
"""The fields of a query that tell feeds of one path apart."""


def report_eviction(control: Control, targets: Sequence[str]) -> None:
    """Log that the current task's program has lost the answers of these routes, and count them for `dep2p check`."""
    if not targets:
        return
    control.counts["feeds_evicted"] += len(targets)
    named = ", ".join(_feed_name(each) for each in targets[:_FEEDS_NAMED])
    more = f" and {len(targets) - _FEEDS_NAMED:,} more" if len(targets) > _FEEDS_NAMED else ""
    _logger.warning(
        "the program %s has not read on for %g s, so the daemon has ended its feed %s%s: it may lose messages",
        one_line(PROGRAM.get()),
        control.bounds.write_stall_timeout_s,
        named,
        more,
    )


def report_if_unread(control: Control, scope: Scope) -> None:
    """Do as `report_eviction` for a call over plain HTTP, if its connection was cut for that reason."""
    was_unread = scope.get("extensions", {}).get(WAS_UNREAD)
    if was_unread is not None and was_unread():
        report_eviction(control, [f"{scope['path']}?{scope['query_string'].decode('latin-1')}"])


def _feed_name(target: str) -> str:
    path, _, query = target.partition("?")
    naming = "&".join(each for each in query.split("&") if each.partition("=")[0] in _NAMING_FIELDS)
    return one_line(f"{path}?{naming}" if naming else path)[:200]
