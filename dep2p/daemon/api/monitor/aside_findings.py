"""The findings about messages that durable names have set aside. Pure."""

import shlex
from collections.abc import Iterable, Iterator
from typing import Final

from dep2p.control.monitor import Attention, DurablePlace
from dep2p.protocols.capture.condition import AsideCondition
from dep2p.types import PeerId

_PATIENCE_S: Final = 300.0
"""An outage that is shorter than this needs nobody."""
_KEYS_SHOWN: Final = 3


def aside_findings(own: PeerId | None, conditions: Iterable[tuple[str, AsideCondition]]) -> Iterator[Attention]:
    """Yield a finding for each name whose handler has long been failing. Each condition comes with its realm's name.

    A node that has both the reader and a copy knows a name twice. The first condition counts.
    """
    seen: set[tuple[str, str, str]] = set()
    for realm, each in conditions:
        if each.age_s > _PATIENCE_S and each.summary.failed and (realm, each.queue, each.selector) not in seen:
            seen.add((realm, each.queue, each.selector))
            yield _finding(own, realm, each)


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _finding(own: PeerId | None, realm: str, name: AsideCondition) -> Attention:
    failed, waiting, keys, error, is_line_stopped = name.summary
    subject = f"The durable name {name.name!r}{f' on {name.queue}' if name.queue else ''}"
    failures = f"{_counted(failed, 'failed message')} ({error if failed == 1 else f'the oldest: {error}'})"
    if keys:
        topics = sorted(each for each in keys if isinstance(each, str))
        shown = f" ({', '.join(topics[:_KEYS_SHOWN])}{', …' if topics[_KEYS_SHOWN:] else ''})" if topics else ""
        text = f"{subject} holds {_counted(len(keys), 'key')}{shown}: it has {failures}, and {waiting:,} behind them"
    elif is_line_stopped:
        text = f"{subject} is held up, as in an outage: it has {failures}, and {waiting:,} behind them"
    else:
        text = f"{subject} has set aside {failures}, and the rest flows"
    place = None
    if name.queue:
        peer = None if name.host == own else name.host
        place = DurablePlace(realm=realm, queue=name.queue, durable=name.selector, peer=peer)
        words = shlex.join([name.queue, name.selector, "--realm", realm, *(("--peer", peer) if peer else ())])
        todo = (
            f"Fix its handler, or what that needs; the messages then come again. `dep2p queue durable failed {words}` "
            f"lists the failed ones, and `dep2p queue durable drop {words}` gives them up."
        )
    else:  # no copy has answered
        todo = "Fix its handler, or what that needs; the messages then come again. Its program's log has the errors."
    return Attention(
        kind="delays", level="warn", text=text, todo=todo, table="queues", filter=name.queue, set_aside=place
    )
