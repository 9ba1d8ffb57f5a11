"""The trace of the node, from [trace]."""

from dataclasses import fields
from pathlib import Path

from dep2p.config.trace import TraceConfig
from dep2p.node.tracing.settings import TraceSettings, TraceSharing


def trace_settings(chosen: TraceConfig) -> TraceSettings:
    """Return the trace settings for `Node.open`. ``chosen`` has been checked."""
    return TraceSettings(**{field.name: getattr(chosen, field.name) for field in fields(TraceSettings)})


def trace_sharing(chosen: TraceConfig, directory: Path) -> TraceSharing:
    """Return what members may do with the trace, for `Node.open`."""
    return TraceSharing(share=chosen.share, bytes_per_s=chosen.share_bytes_per_s, directory=directory)
