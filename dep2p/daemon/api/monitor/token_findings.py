"""The finding about issued tokens that programs still use, and that expire soon."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

from dep2p.control.monitor import Attention
from dep2p.control.rights import TokenSummary
from dep2p.daemon.api.monitor.advice import command

_NAMED_MAX: Final = 5


def token_findings(tokens: Iterable[TokenSummary]) -> Iterator[Attention]:
    """Yield one finding for all such tokens, since a fleet's tokens often expire together."""
    ending = sorted((each.expires_at_s or 0.0, each.name) for each in tokens)
    if not ending:
        return
    named = [f"{name} on {datetime.fromtimestamp(at_s, UTC):%Y-%m-%d %H:%MZ}" for at_s, name in ending[:_NAMED_MAX]]
    if len(ending) > _NAMED_MAX:
        named.append(f"and {len(ending) - _NAMED_MAX:,} more")
    yield Attention(
        kind="token",
        level="warn",
        text=f"Tokens that are in use expire soon: {', '.join(named)}",
        todo=f"Run {command('token revoke', ending[0][1])}, create the token again with the same name, and give it to "
        "its program. Do the same for any other.",
        table="log",
    )
