"""[sealed]: the names whose payloads this node seals."""

from collections.abc import Mapping
from dataclasses import dataclass

from dep2p.config.nsq import NsqConfig
from dep2p.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class SealedConfig:
    """[sealed]: the names whose payloads this node seals when it sends, in all its realms: docs/howto/rights.md."""

    topics: tuple[str, ...] = ()
    """Patterns of topics. Readers, members and admins can decrypt the payload. Append "=member" to a pattern to allow
    only members and admins, or "=admin" to allow only admins."""
    messages: tuple[str, ...] = ()
    """Patterns of the names of reliable messages, in the same format as topics."""
    queues: tuple[str, ...] = ()
    """Patterns of queues of realms, in the same format as topics. As their broker, the node also refuses unsealed
    payloads."""


def check_sealed(sealed: SealedConfig, nsq: NsqConfig, origins: Mapping[str, str]) -> None:
    """Raises :class:`ConfigError` when NSQ clients could put plain payloads into a sealed queue."""
    if sealed.queues and nsq.realm:
        raise ConfigError(
            f"{origins['sealed.queues']}: [sealed] queues: NSQ clients of [nsq] realm write to the store directly, "
            "so their payloads would not be sealed. Remove one of the two keys."
        )
