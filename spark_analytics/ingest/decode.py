"""Trace files → silver, in the workers: frames unpacked and lines decoded by pyarrow, in C++; keys made by numpy.

This file imports of dep2p only what travels to workers by value with it: they need pyarrow and numpy.
"""

import io
import itertools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import BinaryIO, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json as pj

from dep2p.spark_analytics.ingest.dates import by_date
from dep2p.spark_analytics.ingest.keys import KnownKeys, keys_of
from dep2p.spark_analytics.ingest.screen import BlockScreen, FileScreen, one_array

BLOCK_BYTES = 8 << 20
"""Roughly how many bytes of JSON are decoded at once: some 32,000 events."""
LINE_BYTES_MAX = 64 << 20
"""Bytes of a line; a longer one is cut, and counts as a line that is not JSON."""
FILE_FAULT = "file: "
"""In a row that stands for a fault of a file, the reason is this and the fault's kind; ``_corrupt`` has the words."""
GROWN = "#"
"""What was added to a file after it was read is a source of its own: the path, this, and the file's new size."""
_READ_BYTES = 1 << 18
_GATHERED_BYTES = 2 << 20
"""Small files are decoded together up to this many bytes: even a tiny block costs as much as 2,000 events."""
_PEEKED_LINES = 50
_SHOWN = 1_000
_MAGIC = b"\x28\xb5\x2f\xfd"
_SKIPPABLE = b"\x2a\x4d\x18"
_KEYED = ("node", "peer", "topic", "realm")
_BAD = "bad"


@dataclass(frozen=True)
class Layout:
    """The fields to decode, and their order in silver. Fields are Arrow's.

    - ``fields``: of all parts, as they are in the files. ``order``: the columns that are made of them.
      ``known``: the names of all fields of events.
    - ``nested``: part → the fields only it has, which go into a struct ``of_<part>``. Of ``counted`` ones only the
      length of the list is kept, of ``hashed`` ones the keys; ``summed``: field → what is summed over its structs.
      ``gathered``: a further column → (field, the list in its structs), whose keys it holds.
    - ``codes``: the number of each kind; ``parts``: the part of each kind, by its number. ``required``: by
      field, the numbers of the kinds that need it.
    """

    fields: Sequence[pa.Field]
    known: frozenset[str]
    order: Sequence[str]
    nested: Mapping[str, Sequence[pa.Field]]
    counted: frozenset[str]
    hashed: frozenset[str]
    summed: Mapping[str, str]
    gathered: Mapping[str, tuple[str, str]]
    codes: Mapping[str, int]
    parts: Sequence[str]
    required: Mapping[str, Sequence[int]]

    def struct(self, part: str) -> pa.StructType:
        """Return the type of ``of_<part>``."""
        types = {**dict.fromkeys(self.counted, pa.int32()), **dict.fromkeys(self.summed, pa.int64())}
        types |= dict.fromkeys(self.hashed, pa.list_(pa.int64()))
        own = {field.name: types.get(field.name, field.type) for field in self.nested[part]}
        further = {name: pa.list_(pa.int64()) for name, (field, _) in self.gathered.items() if field in own}
        return pa.struct((own | further).items())

    def schema(self, *, encoded: bool = False) -> pa.Schema:
        """Return the schema of silver, without ``part``. ``encoded``: texts that repeat are dictionaries."""
        types = {field.name: field.type for field in self.fields}
        types |= {"k": pa.int8(), "run": pa.int64(), "source_id": pa.int64()}
        types |= dict.fromkeys((*_KEYED, "source"), pa.dictionary(pa.int32(), pa.string()) if encoded else pa.string())
        types |= {f"{name}_id": pa.int64() for name in (*_KEYED, "msg")}
        nested = [(f"of_{part}", self.struct(part)) for part in self.nested]
        return pa.schema([*((name, types[name]) for name in self.order), *nested, ("_corrupt", pa.string())])


def decoder(layout: Layout) -> Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
    """A function for ``mapInArrow``: makes silver, with ``part`` and ``date`` first, of the rows of `batches_of`."""

    def decode(files: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        schema = layout.schema()
        for part, batch in batches_of(files, layout):
            for date, rows in by_date(part, filled(pa.Table.from_batches([batch]), schema)):
                of_part, of_date = (pa.repeat(pa.scalar(text, pa.string()), len(rows)) for text in (part, date))
                yield from rows.add_column(0, "part", of_part).add_column(1, "date", of_date).to_batches()

    return decode


def filled(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return the columns of a schema; nulls for those that the table lacks."""
    have = set(table.column_names)
    columns = [
        table[field.name].cast(field.type) if field.name in have else pa.nulls(table.num_rows, field.type)
        for field in schema
    ]
    return pa.table(columns, schema=schema)


def batches_of(files: Iterator[pa.RecordBatch], layout: Layout) -> Iterator[tuple[str, pa.RecordBatch]]:
    """(part, batch of its events) of rows (path[, content]) of files, whose bytes are in ``content`` or are read here.

    Of a local file only the frames between the bytes ``start`` and ``end`` are read, if the rows have these columns.
    A batch lacks the columns that are null; texts that repeat are dictionaries. Each fault of a file is one row of
    the part ``bad``. A row with the column ``error`` stands for a file that could not be fetched.
    """
    # After it has freed so much at once, glibc keeps the memory of a block for the next instead of mapping it anew.
    np.empty(30 << 20, dtype=np.uint8)
    blocks = Blocks(layout)
    for batch in files:
        held = batch.schema.get_field_index("content") >= 0
        for row in range(batch.num_rows):
            path = batch.column("path")[row].as_py()
            try:
                if "error" in batch.schema.names:
                    raise OSError(batch.column("error")[row].as_py())
                content = batch.column("content")[row].as_buffer() if held else None
                if content is not None:
                    yield from blocks.of_file(pa.BufferReader(content), path)
                else:
                    path = local_path(path)
                    start, end = (
                        batch.column(name)[row].as_py() if name in batch.schema.names else None
                        for name in ("start", "end")
                    )
                    with open(path, "rb") as file:
                        source = path if start is None else f"{path}{GROWN}{end}"
                        yield from blocks.of_file(file, source, (start or 0, end))
            except OSError as error:
                yield blocks.fault(path, "unreadable", f"cannot be read: {error.strerror or error}")
    yield from blocks.flush()


def local_path(path: str) -> str:
    """Return the path of a ``file:`` URL, as Spark writes it: not percent-encoded."""
    path = path.removeprefix("file:")
    return path[2:] if path.startswith("//") else path


def file_of(source: str) -> str:
    """Return the file of a source, which may be the part that was added to it."""
    path, _, size = source.rpartition(GROWN)
    return path if path and size.isdigit() else source


def run_of(path: str) -> int:
    """Return ``start_ns`` of ``<node>-<start_ns>-<number>.ndjson.zst``, 0 for other names."""
    words = path.rpartition("/")[2].rsplit("-", 2)
    number = words[-1].partition(".")[0]
    if len(words) < 2 or not _is_int64(number):
        return 0
    return max(0, int(words[-2])) if _is_int64(words[-2]) else 0


def _is_int64(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 20 and int(text) < 1 << 63


# Bytes → lines --------------------------------------------------------------------------------------------------------


_Span = tuple[int, int | None]
"""The first byte to read, and the end; None for the end of the file."""


def frames(file: BinaryIO, faults: dict[str, str], span: _Span = (0, None)) -> Iterator[tuple[int, int]]:
    """(start, end) of the whole zstd frames (RFC 8878), without skippable ones. Notes other bytes in ``faults``."""
    size = file.seek(0, io.SEEK_END)
    at, size, whole = span[0], size if span[1] is None else min(size, span[1]), 0
    while at < size:
        file.seek(at)
        head = file.read(8)
        is_skippable = len(head) == 8 and head[1:4] == _SKIPPABLE and head[0] >> 4 == 5
        end = at + 8 + int.from_bytes(head[4:], "little") if is_skippable else _frame_end(file, at, head)
        if end is None or end > size:
            faults["cut"] = (
                f"is truncated: its last {size - at:,} bytes are not a complete frame; {whole} frames are intact"
            )
            return
        if not is_skippable:
            yield at, end
        at, whole = end, whole + 1


def _frame_end(file: BinaryIO, at: int, head: bytes) -> int | None:
    if head[:4] != _MAGIC or len(head) < 5:
        return None
    flags = head[4]
    single = flags >> 5 & 1
    at += 5 + (1 - single) + (0, 1, 2, 4)[flags & 3] + (single, 2, 4, 8)[flags >> 6]
    last = False
    while not last:
        file.seek(at)
        block = file.read(3)
        header = int.from_bytes(block, "little")
        last, kind = bool(header & 1), header >> 1 & 3
        if len(block) < 3 or kind == 3:
            return None
        at += 3 + (1 if kind == 1 else header >> 3)
    return at + (4 if flags >> 2 & 1 else 0)


class _Range(io.RawIOBase):
    """A range of bytes of a file, from ``at`` to ``end``, however large."""

    def __init__(self, file: BinaryIO, at: int, end: int) -> None:
        super().__init__()
        self._file, self._at, self._end = file, at, end

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        left = self._end - self._at
        self._file.seek(self._at)
        data = self._file.read(left if size < 0 else min(size, left))
        self._at += len(data)
        return data


def lines(
    file: BinaryIO,
    faults: dict[str, str],
    block_bytes: int = BLOCK_BYTES,
    line_bytes_max: int = LINE_BYTES_MAX,
    *,
    span: _Span = (0, None),
) -> Iterator[bytes]:
    """Blocks of whole lines, each ending in a newline. What a damaged frame held before the damage counts.

    A line may go on in the next frame, but not over a damaged one. ``faults`` gets the words for each kind of damage.
    """
    held: list[bytes] = []
    held_bytes = 0
    for start, end in frames(file, faults, span):
        try:
            stream = pa.CompressedInputStream(pa.PythonFile(_Range(file, start, end), "r"), "zstd")
            while data := stream.read(_READ_BYTES):
                held.append(data)
                held_bytes += len(data)
                if held_bytes < block_bytes:
                    continue
                whole = b"".join(held)
                cut = whole.rfind(b"\n") + 1
                if not cut and len(whole) > line_bytes_max:
                    whole, cut = whole + b"\n", len(whole) + 1
                if cut:
                    yield whole[:cut]
                held, held_bytes = [whole[cut:]], len(whole) - cut
        except OSError as error:  # a damaged frame: those that follow are read
            faults.setdefault("damaged", f"is damaged in its frame at byte {start:,}: {error}")
            if held_bytes:
                yield b"".join([*held, b"\n"])
            held, held_bytes = [], 0
    if held_bytes:
        yield b"".join(held) if held[-1].endswith(b"\n") else b"".join([*held, b"\n"])


# Lines → columns ------------------------------------------------------------------------------------------------------


class FileLines(NamedTuple):
    """Whole lines of one file. Without a ``screen`` they are taken as they stand there."""

    text: bytes
    path: str
    screen: FileScreen | None = None


class Blocks:
    """Turns blocks of lines into batches of a layout, one for each part that has events in the block."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._known = KnownKeys()
        self._held: list[FileLines] = []
        self._held_bytes = 0
        self._fields = pa.schema([*layout.fields])
        self._nested = {part: pa.schema([*fields]) for part, fields in layout.nested.items()}
        self._all = {field.name: field.type for schema in (self._fields, *self._nested.values()) for field in schema}
        self._kinds = pa.array(sorted(layout.codes, key=lambda kind: layout.codes[kind]))
        self._names = sorted({*layout.parts, _BAD})
        # Indexed by kind number; the last entry (index -1) is for unknown kinds.
        self._part_of = np.array([self._names.index(part) for part in (*layout.parts, _BAD)])

    def of_file(self, file: BinaryIO, path: str, span: _Span = (0, None)) -> Iterator[tuple[str, pa.RecordBatch]]:
        """Yield the screened batches of a file; its end may wait for the next file or `flush`. Raises ``OSError``."""
        screen = FileScreen()
        faults: dict[str, str] = {}
        for number, block in enumerate(lines(file, faults, span=span)):
            if not number and (names := sorted(_first_fields(block) - self._layout.known)):
                faults["foreign-columns"] = f"has fields that no event has, which are ignored: {', '.join(names[:6])}"
            self._held.append(FileLines(block, path, screen))
            self._held_bytes += len(block)
            if self._held_bytes >= _GATHERED_BYTES:
                yield from self.flush()
        yield from (self.fault(path, kind, words) for kind, words in faults.items())

    def flush(self) -> Iterator[tuple[str, pa.RecordBatch]]:
        """Yield the batches of the lines that wait."""
        held, self._held, self._held_bytes = self._held, [], 0
        yield from self.of_block(held)
        for _, path, screen in held:
            if screen and (notes := screen.take_notes()):
                yield self._bad(path, reason=[why for why, _ in notes], _corrupt=[value for _, value in notes])

    def of_block(self, files: Sequence[FileLines]) -> list[tuple[str, pa.RecordBatch]]:
        """Return the batches of the lines of these files."""
        try:
            return self._of_objects(files)
        except _Unsure:
            if len(files) > 1:
                return [batch for file in files for batch in self.of_block([file])]
            text, corrupt = self._cleaned(files[0].text)
            bad = [self._bad(files[0].path, _corrupt=corrupt)] if corrupt else []
            return bad + self._of_objects([files[0]._replace(text=text)])

    def fault(self, path: str, kind: str, words: str) -> tuple[str, pa.RecordBatch]:
        """Return the row that stands for a fault of a file."""
        shown = words[:_SHOWN].encode("utf-8", "replace").decode()
        return self._bad(path, reason=[FILE_FAULT + kind], _corrupt=[shown])

    def _of_objects(self, files: Sequence[FileLines]) -> list[tuple[str, pa.RecordBatch]]:
        """Return the batches of a block. Raises `_Unsure` when it is not surely one JSON object a line, of which all
        known fields have their types."""
        block = b"".join([file.text for file in files])
        if not block:
            return []
        octets = np.frombuffer(block, dtype=np.uint8)
        ends = np.concatenate(
            [np.flatnonzero(octets[at : at + _READ_BYTES] == 10) + at for at in range(0, len(block), _READ_BYTES)]
        )
        starts = np.concatenate([[0], ends + 1])
        # No line is blank, each begins an object and ends one: with as many objects as lines, each line is one.
        if not ((octets[starts[:-1]] == 123).all() and (octets[ends - 1] == 125).all()):
            raise _Unsure
        if not block.isascii():
            try:
                block.decode()
            except UnicodeDecodeError:
                raise _Unsure from None
        texts = pa.Array.from_buffers(pa.large_binary(), len(ends), [None, pa.py_buffer(starts), pa.py_buffer(block)])
        table = _read(texts, self._fields)
        codes = pc.fill_null(pc.index_in(table["kind"], self._kinds), -1).to_numpy()
        part = self._part_of[codes]
        lacking = pc.or_(pc.is_null(table["node"]), pc.is_null(table["t"])).to_numpy()
        part[lacking] = self._names.index(_BAD)
        rows_of = {self._names[number]: np.flatnonzero(part == number) for number in np.flatnonzero(np.bincount(part))}
        nested = {
            name: _read(texts.take(rows), self._nested[name]) for name, rows in rows_of.items() if name in self._nested
        }
        # Only after all that can raise `_Unsure`: the screen remembers events, and must see each block once.
        out = np.zeros(len(ends), dtype=bool)
        edges = np.searchsorted(ends, np.cumsum([0, *(len(one.text) for one in files)]))
        file = np.repeat(np.arange(len(files)), np.diff(edges))
        screens = [one.screen for one in files if one.screen]
        screen = BlockScreen(screens, file) if screens else None
        if screen is not None:
            table, out = screen.screened(table, codes, part != self._names.index(_BAD), self._layout.required)
        sources = self._sources([one.path for one in files])
        columns = self._columns(table, pa.array(codes.astype(np.int8)))
        batches: list[tuple[str, pa.RecordBatch]] = []
        for name, rows in rows_of.items():
            places = pa.array(rows)
            mine = {
                field: values[: len(rows)] if values.null_count == len(values) else values.take(places)
                for field, values in columns.items()
            }
            if name in nested:
                mine[f"of_{name}"] = self._struct(name, nested[name], screen, rows)
            batch = _batch(mine, sources, file[rows])
            batches.append((name, batch.filter(~out[rows]) if out.any() else batch))
        return [(name, batch) for name, batch in batches if len(batch)]

    def _columns(self, table: pa.Table, k: pa.Array) -> dict[str, pa.Array]:
        """Return the columns that silver has of all events."""
        made = {name: one_array(table[name]) for name in table.column_names}
        for name in _KEYED:
            encoded = made[name].dictionary_encode()
            made[name] = encoded
            made[f"{name}_id"] = self._known.of(encoded.dictionary).take(encoded.indices)
        made["msg_id"] = keys_of(made["msg"])
        made["v"] = pc.fill_null(made["v"], 0)
        made["k"] = k
        return made

    def _struct(self, part: str, table: pa.Table, screen: BlockScreen | None, rows: np.ndarray) -> pa.StructArray:
        values = []
        for field in self._layout.nested[part]:
            value = one_array(table[field.name])
            if field.name in self._layout.counted:
                value = pc.fill_null(pc.list_value_length(value), 0)
            elif field.name in self._layout.summed:
                value = _sums(value, self._layout.summed[field.name])
            elif field.name in self._layout.hashed:
                mask = value.is_null() if value.null_count else None
                value = pa.ListArray.from_arrays(value.offsets, keys_of(value.values), mask=mask)
            values.append(value if screen is None else screen.in_range(field.name, value, rows))
        values += [
            _gathered(one_array(table[field]), inner)
            for field, inner in self._layout.gathered.values()
            if field in table.column_names
        ]
        return pa.StructArray.from_arrays(values, fields=list(self._layout.struct(part)))

    def _bad(self, path: str, **columns: list[str]) -> tuple[str, pa.RecordBatch]:
        count = len(next(iter(columns.values())))
        made = {name: pa.array(values, pa.string()) for name, values in columns.items()}
        made |= {"k": pa.array([-1] * count, pa.int8()), "v": pa.array([0] * count, pa.int64())}
        return _BAD, _batch(made, self._sources([path]), np.zeros(count, dtype=np.int64))

    def _sources(self, paths: list[str]) -> dict[str, pa.Array]:
        """Return the columns that name a file, with a row for each path."""
        texts, runs = pa.array(paths), pa.array(map(run_of, paths), pa.int64())
        return {"source": texts.dictionary_encode(), "source_id": self._known.of(texts), "run": runs}

    def _cleaned(self, block: bytes) -> tuple[bytes, list[str]]:
        """Return the lines that are objects, with known fields of the right types only; and those that are not."""
        good: list[str] = []
        corrupt: list[str] = []
        for line in block.split(b"\n"):
            if not line.strip():
                continue
            try:
                event = json.loads(line)
            except ValueError, RecursionError:
                event = None
            if isinstance(event, dict):
                good.append(json.dumps(_fitting_fields(event, self._all)))
            else:
                corrupt.append(line[:_SHOWN].decode("utf-8", "replace"))
        return "".join(line + "\n" for line in good).encode(), corrupt


def _batch(columns: dict[str, pa.Array], sources: dict[str, pa.Array], file: np.ndarray) -> pa.RecordBatch:
    return pa.RecordBatch.from_pydict(columns | {name: values.take(file) for name, values in sources.items()})


def _first_fields(block: bytes) -> set[str]:
    """Return the names of the fields in the first lines."""
    return _fields_of(list(itertools.islice(io.BytesIO(block), _PEEKED_LINES)))


def _fields_of(texts: list[bytes]) -> set[str]:
    """Parse all lines at once, which takes half the time; fall back to one by one if any is not JSON."""
    try:
        events = json.loads(b"[%b]" % b",".join(texts))
    except ValueError, RecursionError:
        return {name for text in texts for name in _fields_of([text])} if len(texts) > 1 else set()
    return set[str]().union(*(event for event in events if isinstance(event, dict)))


class _Unsure(Exception):
    """The lines of a block have to be read one by one."""


def _read(texts: pa.LargeBinaryArray, schema: pa.Schema) -> pa.Table:
    """Read the known fields of lines, each of which is one object. Raises `_Unsure`."""
    _, offsets, data = texts.buffers()
    size = int(np.frombuffer(offsets, np.int64, len(texts) + 1)[-1])
    try:
        table = pj.read_json(
            pa.BufferReader(data[:size]),
            read_options=pj.ReadOptions(use_threads=False, block_size=size + 1),
            parse_options=pj.ParseOptions(explicit_schema=schema, unexpected_field_behavior="ignore"),
        )
    except pa.ArrowException:
        raise _Unsure from None
    if table.num_rows != len(texts):
        raise _Unsure
    return table


def _sums(lists: pa.ListArray, name: str) -> pa.Array:
    """Return the sum of a field over the structs of each list; null where there is no list."""
    counts = pc.fill_null(pc.struct_field(pc.list_flatten(lists), name), 0).to_numpy()
    sums = np.zeros(len(lists), dtype=np.int64)
    np.add.at(sums, pc.list_parent_indices(lists).to_numpy(), counts)
    return pa.array(sums, mask=pc.is_null(lists).to_numpy(zero_copy_only=False))


def _gathered(lists: pa.ListArray, name: str) -> pa.Array:
    """Return the keys of the texts that the structs of each list have in a field; null where there is no list."""
    inner = lists.values.field(name)
    return pa.ListArray.from_arrays(inner.offsets.take(lists.offsets), keys_of(inner.values), mask=lists.is_null())


def _fitting_fields(event: Mapping[str, object], types: Mapping[str, pa.DataType]) -> dict[str, object]:
    found = {name: _fitting(event[name], of) for name, of in types.items() if name in event}
    return {name: value for name, value in found.items() if value is not None}


def _fitting(value: object, of: pa.DataType) -> object:
    """Return the value as JSON of the type, or None when it is of another one."""
    if pa.types.is_string(of):
        return value.encode("utf-8", "replace").decode() if isinstance(value, str) else None
    if pa.types.is_list(of):
        return [_fitting(item, of.value_type) for item in value] if isinstance(value, list) else None
    if pa.types.is_struct(of):
        return _fitting_fields(value, {field.name: field.type for field in of}) if isinstance(value, dict) else None
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    if pa.types.is_floating(of):
        return float(value) if abs(value) < 1 << 1023 else None
    return value if isinstance(value, int) and -(1 << 63) <= value < 1 << 63 else None
