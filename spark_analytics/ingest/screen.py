"""Screens the events of a file, so that one wrong event spoils no more than itself.

The events of a file are of one node, their ``seq`` counts up, and their times do not fall. An event that alone
contradicts its neighbours gets their value. This file travels to workers by value.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

DOUBLED = "left out: the same event a second time"
OUTLIER = "outlier:"
"""The beginning of the reason for a value that was replaced or ignored."""
T_END_US = 7_258_118_400_000_000
"""The year 2200."""
_SPIKE_US = 1_000_000
_EDGE_US = 3_600_000_000
_NEIGHBOURS_MIN = 5
_RANGES: dict[str, tuple[float, float]] = {
    **dict.fromkeys(("size", "reply_size", "message_bytes", "control_bytes", "count"), (0, 1 << 31)),
    **dict.fromkeys(("validation_us", "error_us"), (0, _EDGE_US)),
    **dict.fromkeys(("duration_us", "service_us", "bytes_in", "bytes_out"), (0, 1 << 46)),
    **dict.fromkeys(("attempt", "ihave"), (0, 1 << 24)),
    "seq": (0, (1 << 40) - 1),
    "position": (0, 1 << 56),
    "offset_us": (-T_END_US, T_END_US),
    "sample": (1e-9, 1),
}
"""The possible range of each field."""


def one_array(column: pa.ChunkedArray) -> pa.Array:
    """Return a column as one array. Arrow's own method copies a single chunk, too."""
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


class BlockScreen:
    """The screen of a block of lines. ``file``: for each line, ascending, the number of its screen in ``screens``."""

    def __init__(self, screens: Sequence["FileScreen"], file: np.ndarray) -> None:
        self._screens = screens
        self._file = file

    def in_range(self, name: str, values: pa.Array, rows: np.ndarray | None = None) -> pa.Array:
        """Return a column of these ``rows``, or of all, with nulls for impossible values."""
        if name not in _RANGES or values.null_count == len(values):
            return values
        low, high = _RANGES[name]
        least, most = pc.min_max(values).as_py().values()
        if low <= least and most <= high and not pa.types.is_floating(values.type):  # the extremes hide a NaN
            return values
        wrong = pc.invert(pc.and_(pc.greater_equal(values, low), pc.less_equal(values, high)))
        at = pc.indices_nonzero(wrong).to_numpy()
        reason = f"{OUTLIER} {name} is impossible and is ignored"
        self._note(reason, at if rows is None else rows[at], values.take(at).to_pylist())
        return pc.if_else(wrong, None, values)

    def screened(
        self, table: pa.Table, codes: np.ndarray, is_event: np.ndarray, required: Mapping[str, Sequence[int]]
    ) -> tuple[pa.Table, np.ndarray]:
        """Return the block with its outliers replaced, and the rows to leave out.

        ``required``: by field, the numbers of the kinds that mean nothing without it.
        """
        columns = {name: self.in_range(name, one_array(table[name])) for name in table.column_names}
        nodes = columns["node"].dictionary_encode()
        seq, t, node = (_writable(values) for values in (columns["seq"], columns["t"], nodes.indices))
        out, events = np.zeros(len(t), dtype=bool), np.flatnonzero(is_event)
        edges = np.searchsorted(self._file[events], np.arange(1, len(self._screens)))
        for screen, rows in zip(self._screens, np.split(events, edges), strict=True):
            # A file of several nodes is foreign: its neighbouring lines say nothing about each other.
            if len(rows) and screen.mend_nodes(node, nodes.dictionary, rows):
                out[rows] = screen.doubled(seq[rows], t[rows], codes[rows])
                screen.mend_order(seq, t, rows[~out[rows]])
        columns["node"] = pa.DictionaryArray.from_arrays(_with_nulls(node, node < 0), nodes.dictionary)
        columns["seq"], columns["t"] = _with_nulls(seq, seq < 0), _with_nulls(t, _nulls_of(columns["t"]))
        faults = {f"{OUTLIER} t is impossible, the event is left out": (t < 0) | (t >= T_END_US)}
        for name, kinds in required.items():
            needs = np.bincount(kinds, minlength=128) > 0
            faults[f"left out: {name} is missing"] = _nulls_of(columns[name]) & needs.take(codes)
        for reason, wrong in faults.items():
            wrong &= is_event & ~out
            self._note(reason, np.flatnonzero(wrong), [f"seq {number}" for number in seq[wrong]])
            out |= wrong
        return pa.table(columns), out

    def _note(self, reason: str, rows: np.ndarray, values: Sequence[object]) -> None:
        for file, value in zip(self._file[rows].tolist(), values, strict=True):
            self._screens[file].note(reason, [value])


def _writable(values: pa.Array) -> np.ndarray:
    return (values.fill_null(-1) if values.null_count else values).to_numpy().copy()


def _nulls_of(values: pa.Array) -> np.ndarray:
    return values.is_null().to_numpy(zero_copy_only=False) if values.null_count else np.zeros(len(values), dtype=bool)


def _with_nulls(values: np.ndarray, nulls: np.ndarray) -> pa.Array:
    return pa.array(values, mask=nulls if nulls.any() else None)


class FileScreen:
    """The screen of one file. It remembers the events of earlier blocks."""

    def __init__(self) -> None:
        self._seen: list[np.ndarray] = []
        self._highest_seq = -1
        self._notes: list[tuple[str, str]] = []

    def note(self, reason: str, values: Sequence[object]) -> None:
        """Remember the values of events that were left out or changed."""
        self._notes += [(reason, str(value)[:200]) for value in values]

    def take_notes(self) -> list[tuple[str, str]]:
        """Return and forget (reason, the value) of each event that was left out or changed."""
        notes, self._notes = self._notes, []
        return notes

    def mend_nodes(self, node: np.ndarray, names: pa.Array, rows: np.ndarray) -> bool:
        """Replace, in these rows, the numbers of nodes that stand alone. Return whether one node is left."""
        if not np.ptp(mine := node[rows]):
            return True
        counts = np.bincount(mine)
        if counts.max() >= _NEIGHBOURS_MIN:
            strays = rows[counts[mine] == 1]
            self.note(f"{OUTLIER} node is not the file's and is replaced", names.take(node[strays]).to_pylist())
            node[strays] = counts.argmax()
        return not np.ptp(node[rows])

    def doubled(self, seq: np.ndarray, t: np.ndarray, codes: np.ndarray) -> np.ndarray:
        """Mark events with the ``seq``, time and kind of an earlier one of the file."""
        keys = (seq * 64 + codes) * 0x2545F4914F6CDD1D + t
        again = np.zeros(len(seq), dtype=bool)
        if (np.diff(seq, prepend=self._highest_seq) <= 0).any():
            again[:] = True
            again[np.unique(keys, return_index=True)[1]] = False
            if self._seen and seq.min() <= self._highest_seq:
                again |= np.isin(keys, pc.filter(seen := pa.chunked_array(self._seen), pc.is_in(seen, pa.array(keys))))
            again &= seq >= 0
            self.note(DOUBLED, [f"seq {number}" for number in seq[again]])
        self._seen.append(keys[~again])
        self._highest_seq = max(self._highest_seq, int(seq.max()))
        return again

    def mend_order(self, seq: np.ndarray, t: np.ndarray, rows: np.ndarray) -> None:
        """Replace, in these rows, each ``seq`` and time that contradicts its neighbours."""
        if len(rows) < _NEIGHBOURS_MIN:
            return
        if (np.diff(seq[rows]) < 0).sum() > max(1, len(rows) // 10):  # the lines are not in their order
            rows = rows[np.argsort(seq[rows], kind="stable")]
        for name, values, spike, edge, step in (("seq", seq, 0, 1_000, 1), ("t", t, _SPIKE_US, _EDGE_US, 0)):
            mine = np.clip(values[rows], -T_END_US, 2 * T_END_US)
            rises = np.diff(mine)
            if rises.min() >= 0 and max(rises[0], rises[-1]) <= edge:
                continue
            wrong = np.flatnonzero(_spikes(mine, spike, edge))
            self.note(f"{OUTLIER} {name} contradicts its neighbours and is replaced", values[rows[wrong]].tolist())
            values[rows[wrong]] = np.where(wrong > 0, mine[wrong - 1] + step, mine[1] - step)


def _spikes(values: np.ndarray, by: int, edge: int) -> np.ndarray:
    """Mark the values of a rising series that stand out ``by`` so much from neighbours that agree with each other.

    A first value that is low and a last that is high break no order: they count from ``edge`` and ten times the range
    of the others on.
    """
    padded = np.concatenate([[values[:3].min()] * 2, values, [values[-3:].max()] * 2])
    before, after = padded[1:-3], padded[3:-1]
    second_before, second_after = (
        np.concatenate([values[:1], values[:1], values[:-2]]),
        np.concatenate([values[2:], values[-1:], values[-1:]]),
    )
    high, low = values > np.maximum(after, second_after) + by, values < np.minimum(before, second_before) - by
    found = (high | low) & (before <= after + by)
    far = max(edge, 10 * abs(int(values[-2]) - int(values[1])))
    found[0] |= values[1:3].min() - values[0] > far
    found[-1] |= values[-1] - values[-3:-1].max() > far
    return found
