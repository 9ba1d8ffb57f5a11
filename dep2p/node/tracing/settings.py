"""The content of a node's trace, the limits of its files, what members may do with it, and its state."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from dep2p.base.mistake_warnings import warn_of_text_flags

ROLL_BYTES_MIN: Final = 4_096


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceSettings:
    """The settings of a trace. Raises ``ValueError`` for values that contradict each other."""

    rpcs: bool = False
    """Whether each pub/sub RPC is traced. These events are most of the bytes, and the only record of IWANT and
    IDONTWANT.
    """
    sample: float = 1.0
    """The fraction of messages that are traced, chosen by a hash of their ids, so every node picks the same ones."""
    roll_bytes: int = 67_108_864
    """Size in bytes at which a file is finalised."""
    roll_s: float = 900.0
    """Seconds after which a file is finalised."""
    disk_bytes_max: int = 4_294_967_296
    """Bytes of all files of this node in the directory; above it the oldest are removed."""
    age_max_s: float = 0.0
    """Seconds after which finalised files are removed; 0 keeps them."""
    snapshot_s: float = 5.0
    """Seconds between two snapshots of meshes, scores, queues and round trips; 0 takes none."""
    clock_s: float = 60.0
    """Seconds between two readings of the clock of each connected member; 0 takes none."""

    def __post_init__(self) -> None:
        warn_of_text_flags("TraceSettings", rpcs=self.rpcs)
        if not 0 < self.sample <= 1:
            raise ValueError(f"sample is {self.sample:g}: it must be above 0, and 1 for all messages")
        if self.roll_bytes < ROLL_BYTES_MIN:
            raise ValueError(f"roll_bytes is {self.roll_bytes}: it must be {ROLL_BYTES_MIN} or more")
        if self.disk_bytes_max < 2 * self.roll_bytes:
            raise ValueError(
                f"disk_bytes_max ({self.disk_bytes_max}) must hold two files of roll_bytes ({self.roll_bytes}): one "
                "grows while another is read"
            )
        for name, least in (("roll_s", 1.0), ("age_max_s", 0.0), ("snapshot_s", 0.0), ("clock_s", 0.0)):
            value = float(getattr(self, name))
            if not value >= least or value > 1e9:
                raise ValueError(f"{name} is {value:g}: it must be between {least:g} and 1e9 seconds")


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceSharing:
    """What members with the right ``trace`` may do with a node's trace. Raises ``ValueError`` for a bad value."""

    share: Literal["auto", "always", "never"] = "auto"
    """Whether they may start, stop and collect it. "auto" allows it only while the node is in one realm, since a trace
    covers all realms.
    """
    bytes_per_s: int = 8_388_608
    """The rate at which all collectors together may read it."""
    directory: Path | None = None
    """Where a trace that they start is written. By default ``trace_dir``, or else ``trace`` in the data directory."""

    def __post_init__(self) -> None:
        if self.share not in ("auto", "always", "never"):
            raise ValueError(f'share is {self.share!r}: it must be "auto", "always" or "never"')
        if type(self.bytes_per_s) is not int or self.bytes_per_s < ROLL_BYTES_MIN:
            raise ValueError(f"bytes_per_s is {self.bytes_per_s!r}: it must be a whole number from {ROLL_BYTES_MIN} on")


@dataclass(frozen=True, slots=True)
class TraceStatus:
    """The state of the trace. Counts are of the current run, or of the last one."""

    is_on: bool
    directory: str
    """Empty if nothing has been traced yet."""
    settings: TraceSettings
    started_at_s: float
    """Unix time."""
    events: int
    bytes: int
    files: int
    """The number of finalised files."""
    growing: str
    """The file that is being written, under its final name."""
    dropped: dict[str, int]
    """Events that were not written, by reason."""
    files_removed: int
    files_salvaged: int
    error: str
    """Why the last write failed; empty when it did not."""
