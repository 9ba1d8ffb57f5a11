"""Makes a size limit that bites the first warning of `check`, since it explains others."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dep2p.base.text.quantities import byte_count
from dep2p.control.monitor import Attention, MemberRow
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.protocols.fairness.ledger import MemberUsage

_SENDERS_NAMED: Final = 3


def with_size_limit_first(
    findings: Sequence[Attention], bytes_max: int, usage: Sequence[MemberUsage], members: Sequence[MemberRow]
) -> tuple[Attention, ...]:
    """Add this node's limit and the senders to the finding about oversized messages, and put it behind the failures."""
    size_cause, missing_cause = _cause_of("quota_refused_message_size"), _cause_of("missed_messages_dropped_in_transit")
    size = next((each for each in findings if each.cause == size_cause), None)
    if size is None:
        return tuple(findings)
    names = {each.peer: each.peer_name for each in members}
    senders = [names.get(each.peer) or each.peer for each in usage if "message_size" in each.refused]
    text = f"{size.text}. limits.message_bytes_max is {byte_count(bytes_max)} here"
    if senders:
        more = len(senders) - _SENDERS_NAMED
        text += f", and larger ones came from {', '.join(senders[:_SENDERS_NAMED])}" + f" and {more:,} more" * (
            more > 0
        )
    others = [
        replace(each, todo=f"Raise limits.message_bytes_max first. If that does not help: {each.todo}")
        if each.cause == missing_cause
        else each
        for each in findings
        if each is not size
    ]
    return tuple(sorted([replace(size, text=text), *others], key=lambda each: each.level != "fail"))


def _cause_of(counter: str) -> str:
    shown = shown_as(counter)
    assert shown is not None
    return shown.cause
