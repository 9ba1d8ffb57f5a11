"""Trace files: NDJSON in zstd frames, one frame for some hundreds of events, under a name that says which node wrote
them.

``<dir>/date=YYYY-MM-DD/hour=HH/<node>-<start_ns>-<number>.ndjson.zst``. ``start_ns`` is when the run of the node began,
``number`` counts its files from 0. While a file grows, its name begins with a dot. A file that is cut keeps all frames
before the cut. A collector stores pieces of such files, as ``…-<number>.<offset>.ndjson.zst``.
Specification: ``docs/spec/trace.md``.
"""

import contextlib
import io
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

import msgspec
import zstandard

from dep2p.base.files.bounded_files import read_lines
from dep2p.base.files.presence import exists, is_dir, is_file
from dep2p.base.system.files import replace_file, sync_file
from dep2p.errors.outside_text import file_name
from dep2p.traces.merged import is_piece, read_local_piece, without_merged
from dep2p.traces.schema import TraceEvent

SUFFIX: Final = ".ndjson.zst"
FRAME_EVENTS: Final = 512
"""Events in a frame, by default: 256 cost 12 % more bytes than 1024, and a crash loses at most one frame."""
ZSTD_LEVEL: Final = 3

_NAME: Final = re.compile(
    r"(?P<node>.+)-(?P<start>\d{1,20})-(?P<number>\d{1,10})(?:\.(?P<offset>\d{1,20}))?\.ndjson\.zst"
)
_REPACKED_NAME: Final = re.compile(r"(?![._]).+(\.ndjson|-\d+-\d{6}(\.\d+)?\.jsonl?)(\.\w+)*")
_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_SKIPPABLE: Final = b"\x2a\x4d\x18"
_FRAME_BYTES_MAX: Final = 256 << 20
"""Bytes of one unpacked frame at most. Foreign files may be one single frame."""
_encoder: Final = msgspec.json.Encoder()


class FileName(NamedTuple):
    """The fields in the name of a trace file."""

    node: str
    start_ns: int
    number: int
    offset: int | None = None
    """For a collected piece of the file: the position of its first byte there."""

    def __str__(self) -> str:
        piece = "" if self.offset is None else f".{self.offset:012d}"
        return f"{self.node}-{self.start_ns}-{self.number:06d}{piece}{SUFFIX}"

    @property
    def on_disk(self) -> str:
        """The name to write. A node's id from a foreign trace that is no plain word becomes a digest."""
        return str(self._replace(node=file_name(self.node)))


def parse_file_name(name: str) -> FileName | None:
    """Parse a file's name; None when it is no trace file's."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    offset = int(found["offset"]) if found["offset"] else None
    return FileName(found["node"], int(found["start"]), int(found["number"]), offset)


def is_packed(name: str) -> bool:
    """Whether a name has the suffix of a trace file."""
    return name.endswith(SUFFIX)


def is_repacked(name: str) -> bool:
    """Whether a name is that of a trace file which was unpacked, or packed in another way."""
    return not is_packed(name) and _REPACKED_NAME.fullmatch(name) is not None


def partition_of(t_us: int) -> str:
    """Return ``date=YYYY-MM-DD/hour=HH`` (UTC) of a time in µs since the epoch."""
    at = datetime.fromtimestamp(t_us / 1e6, UTC)
    return f"date={at:%Y-%m-%d}/hour={at:%H}"


def partition_end_s(partition: str) -> int | None:
    """Return when the hour of a `partition_of` ends, in seconds since the epoch; None for any other name."""
    try:
        start_s = int(datetime.strptime(partition, "date=%Y-%m-%d/hour=%H").replace(tzinfo=UTC).timestamp())
    except ValueError:
        return None
    return start_s + 3_600 if start_s >= 0 and partition_of(start_s * 1_000_000) == partition else None


def encode_frame(events: Sequence[TraceEvent], compressor: zstandard.ZstdCompressor) -> bytes:
    """Encode a whole zstd frame with one JSON object a line."""
    return compressor.compress(_encoder.encode_lines(events))


class GrowingFile:
    """A trace file while it grows: frames are appended, `finish` makes it visible. Its methods raise ``OSError``."""

    def __init__(self, directory: Path, name: FileName, first_t_us: int) -> None:
        self.path: Path = directory / partition_of(first_t_us) / name.on_disk
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.size_bytes: int = 0
        self.events: int = 0
        self._hidden = self.path.with_name("." + self.path.name)
        self._hidden.unlink(missing_ok=True)

    def append(self, events: Sequence[TraceEvent], compressor: zstandard.ZstdCompressor) -> None:
        """Add a frame. The file is open only meanwhile, so that a thousand of them cost no descriptors."""
        frame = encode_frame(events, compressor)
        with self._hidden.open("ab") as file:
            file.write(frame)
        self.size_bytes += len(frame)
        self.events += len(events)

    def finish(self, *, sync: bool = True) -> Path:
        """Give the file its name; with ``sync`` after its bytes are on the disk."""
        if sync:
            sync_file(self._hidden)
        replace_file(self._hidden, self.path)
        return self.path

    def abandon(self) -> None:
        """Remove the file."""
        self._hidden.unlink(missing_ok=True)


# Reading --------------------------------------------------------------------------------------------------------------


class Frames(NamedTuple):
    """The whole frames of a file as (start, end). ``cut_bytes`` follow them and are no frame."""

    whole: list[tuple[int, int]]
    cut_bytes: int


def scan_frames(file: BinaryIO) -> Frames:
    """Find the zstd frames (RFC 8878) of a file without unpacking them."""
    whole = list(frames_from(file, 0))
    return Frames(whole, file.seek(0, os.SEEK_END) - (whole[-1][1] if whole else 0))


def frames_from(file: BinaryIO, at: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each whole frame from the offset ``at`` on."""
    size = file.seek(0, os.SEEK_END)
    while at < size and (end := _frame_end(file, at, size)) is not None:
        yield at, end
        at = end


def _frame_end(file: BinaryIO, start: int, size: int) -> int | None:
    file.seek(start)
    head = file.read(18)
    if len(head) >= 8 and head[1:4] == _SKIPPABLE and head[0] >> 4 == 5:
        end = start + 8 + int.from_bytes(head[4:8], "little")
        return end if end <= size else None
    if head[:4] != _MAGIC or len(head) < 5:
        return None
    descriptor = head[4]
    single = descriptor >> 5 & 1
    content_size_bytes = (1 if single else 0, 2, 4, 8)[descriptor >> 6]
    dictionary_bytes = (0, 1, 2, 4)[descriptor & 3]
    at = start + 5 + (1 - single) + dictionary_bytes + content_size_bytes
    last = False
    while not last:
        file.seek(at)
        block = file.read(3)
        if len(block) < 3:
            return None
        header = int.from_bytes(block, "little")
        last = bool(header & 1)
        kind = header >> 1 & 3
        if kind == 3:
            return None
        at += 3 + (1 if kind == 1 else header >> 3)
        if at > size:
            return None
    at += 4 if descriptor >> 2 & 1 else 0
    return at if at <= size else None


@dataclass(slots=True)
class ReadProblems:
    """Problems of one file, in words; none of them stopped the reading."""

    cut_bytes: int = 0
    bad_frames: int = 0
    bad_lines: int = 0
    first_bad_line: str = field(default="", repr=False)

    def __bool__(self) -> bool:
        return bool(self.cut_bytes or self.bad_frames or self.bad_lines)


def read_events(path: Path, problems: ReadProblems | None = None, size_bytes: int = -1) -> Iterator[dict[str, Any]]:
    """Yield the events of a file as JSON objects, in its order: the reference reader, plain and slow.

    A cut end, a damaged frame or a line that is no object is skipped and noted in ``problems``. Files without zstd
    (``.ndjson``, ``.json``) are read too. ``size_bytes``: from `trace_sizes`, as a collector may merge its pieces
    meanwhile. Raises ``OSError``.
    """
    problems = ReadProblems() if problems is None else problems
    is_listed_piece = size_bytes >= 0 and is_piece(path.name)
    with io.BytesIO(read_local_piece(str(path), size_bytes)) if is_listed_piece else path.open("rb") as file:
        for block in _blocks(file, problems):
            for line in block.splitlines():
                if not line.strip():
                    continue
                try:
                    event = json.loads(line)
                except ValueError, RecursionError:
                    event = None
                if isinstance(event, dict):
                    yield event
                else:
                    problems.bad_lines += 1
                    problems.first_bad_line = problems.first_bad_line or line[:200].decode("utf-8", "replace")


def _blocks(file: BinaryIO, problems: ReadProblems) -> Iterator[bytes]:
    if file.read(1) == b"{":
        file.seek(0)
        yield from read_lines(file, _FRAME_BYTES_MAX)
        return
    frames = scan_frames(file)
    problems.cut_bytes += frames.cut_bytes
    for start, end in frames.whole:
        if end - start > _FRAME_BYTES_MAX:
            problems.bad_frames += 1
            continue
        file.seek(start)
        data = file.read(end - start)
        if data[1:4] == _SKIPPABLE:
            continue
        try:
            reader = zstandard.ZstdDecompressor(max_window_size=_FRAME_BYTES_MAX).stream_reader(data)
            yield reader.read(_FRAME_BYTES_MAX)
        except zstandard.ZstdError:
            problems.bad_frames += 1


def files_below(directory: Path, is_wanted: Callable[[str], bool] = is_packed) -> Iterator[Path]:
    """Yield the paths with a wanted name, hidden files and broken links included, but no hidden directories.

    Links to directories are followed, and each directory is listed once.
    """
    seen: set[str] = set()
    for parent, directories, names in os.walk(directory, followlinks=True):
        real = os.path.realpath(parent)
        directories[:] = [] if real in seen else sorted(name for name in directories if name[0] not in "._")
        if real not in seen:
            seen.add(real)
            paths = (Path(parent, name) for name in names if is_wanted(name))
            yield from (path for path in paths if is_file(path) or not exists(path))


def trace_files(places: Iterable[Path]) -> list[Path]:
    """List all trace files in these directories (and those given themselves), sorted; hidden names are left out.

    Raises ``FileNotFoundError`` when a place does not exist.
    """
    found: list[Path] = []
    for place in places:
        if is_dir(place):
            found += [path for path in files_below(place) if path.name[0] not in "._" and exists(path)]
        elif exists(place):
            found.append(place)
        else:
            raise FileNotFoundError(f"no such trace file or directory: {place}")
    return sorted(dict.fromkeys(found))


def trace_sizes(places: Iterable[Path]) -> dict[str, int]:
    """Return the sizes of the `trace_files` by path, without pieces that a collector has merged into others."""
    sizes = dict.fromkeys(map(str, trace_files(places)), 0)
    for path in reversed(sizes):  # in this order, a piece that has gone is part of one that is measured later
        with contextlib.suppress(OSError):  # whoever reads the file reports it
            sizes[path] = os.stat(path).st_size
    return without_merged(sizes)
