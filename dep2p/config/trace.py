"""[trace]: the events that the daemon records for `dep2p trace analyze`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal

from dep2p.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceConfig:
    """[trace]: the events that the daemon records for `dep2p trace analyze`: docs/howto/traces.md."""

    enabled: bool = False
    """Start tracing when the daemon starts. `dep2p trace start` and `dep2p trace stop` do it while the daemon runs."""
    dir: str = "auto"
    """Directory of the trace files. It is created if missing, and several nodes may share it. "auto" is
    <data_dir>/trace."""
    rpcs: bool = False
    """Record every pub/sub RPC, not only dropped ones. This at least doubles the cost.
    Without them, reports say nothing about IWANT, IDONTWANT and the cost of control messages."""
    sample: float = 1.0
    """The fraction of pub/sub, reliable and queue messages whose events are recorded: above 0 and at most 1. Messages
    are chosen by a hash of their ids, so nodes with the same fraction record the same messages. All other events are
    always recorded."""
    roll_bytes: int = 67_108_864
    """Size at which a file is closed and becomes visible to readers."""
    roll_s: float = 900.0
    """Seconds after which a file is closed. A file is also closed when the trace stops."""
    disk_bytes_max: int = 4_294_967_296
    """Maximum total size of this node's trace files in the directory; above it the oldest are removed. At least twice
    roll_bytes."""
    age_max_s: float = 0.0
    """Seconds after which closed files are removed; 0 keeps them."""
    snapshot_s: float = 5.0
    """Seconds between two snapshots of meshes, scores, queues and round trips; 0 disables them. Reports treat a node
    that wrote nothing for over ten seconds as stopped, so keep this well below that."""
    clock_s: float = 60.0
    """Seconds between two readings of the clocks of the connected members, by which reports correct the times of nodes;
    0 disables them."""
    share: Literal["auto", "always", "never"] = "auto"
    """Whether members with the right `trace` may start, stop and collect this node's trace, which holds names and sizes
    but no payloads. A trace covers all realms of the node, so "auto" allows it only while the node is in one realm."""
    share_bytes_per_s: int = 8_388_608
    """The rate at which all collectors together may read this node's trace. Lower it on a slow uplink."""


def _check_range(least: float, text: str, value: object, where: str) -> None:
    if not least <= float(str(value)) <= 1e15:
        raise ConfigError(f"{where}: {value} is out of range: it must be {text}.")


def _check_dir(value: object, where: str) -> None:
    if not value:
        raise ConfigError(f'{where}: the value is empty. Write a directory, or "auto".')


def _check_sample(value: object, where: str) -> None:
    if not 0 < float(str(value)) <= 1:
        raise ConfigError(f"{where}: {value} is out of range: it must be above 0 and at most 1.")


TRACE_CHECKS: Final[dict[str, Callable[[object, str], None]]] = {
    "trace.dir": _check_dir,
    "trace.sample": _check_sample,
    "trace.roll_bytes": partial(_check_range, 4_096, "4096 or more"),
    "trace.share_bytes_per_s": partial(_check_range, 4_096, "4096 or more"),
    "trace.roll_s": partial(_check_range, 1.0, "1 second or more"),
    "trace.disk_bytes_max": partial(_check_range, 8_192, "8192 or more"),
    **{f"trace.{name}": partial(_check_range, 0.0, "0 or more") for name in ("age_max_s", "snapshot_s", "clock_s")},
}


def check_trace_keys(keys: TraceConfig, origins: Mapping[str, str]) -> None:
    """Raises :class:`ConfigError` when the disk would not hold two files."""
    if keys.disk_bytes_max < 2 * keys.roll_bytes:
        name = "disk_bytes_max" if origins["trace.disk_bytes_max"] != "default" else "roll_bytes"
        raise ConfigError(
            f"{origins[f'trace.{name}'].removeprefix('file ')}: [trace] {name}: disk_bytes_max ({keys.disk_bytes_max}) "
            f"must hold two files of roll_bytes ({keys.roll_bytes}): one grows while another is read."
        )
