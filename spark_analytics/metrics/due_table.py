"""The table ``due``, which repeats the spans of each pattern's readers for every matching topic.

No figure needs this product, but users' programs read it. So it is written in batches, and is in memory only once a
program asks for it.
"""

from collections.abc import Iterator, MutableMapping
from typing import TYPE_CHECKING, Final

import numpy as np
import pandas as pd
import pyarrow as pa

from dep2p.spark_analytics.kernels.intervals import expanded
from dep2p.spark_analytics.kernels.partials import ranges_of

BATCH_ROWS: Final = 50_000
"""A row takes about 400 bytes while its batch is written."""


class DueTable:
    """The join of ``routes``, before topics are grouped, with the ``reader_spans`` outside of holes."""

    def __init__(self, routes: pd.DataFrame, spans: pd.DataFrame) -> None:
        self._spans = spans[~spans["in_hole"]].drop(columns="in_hole").reset_index(drop=True)
        self._routes = routes[routes["route"].isin(self._spans["route"])]

    def whole(self) -> pd.DataFrame:
        """Return all rows."""
        return pd.concat(self.frames(), ignore_index=True)

    def frames(self) -> Iterator[pd.DataFrame]:
        """Yield the rows in at least one batch."""
        for route, span in self._row_numbers():
            rows = self._spans.iloc[span]
            rows.insert(0, "topic", self._routes["topic"].to_numpy()[route])
            yield rows

    def arrow_batches(self) -> Iterator[pa.Table]:
        """Yield the batches of `frames` as Arrow tables, converting each text only once."""
        topics = pa.array(self._routes["topic"], pa.string())
        spans = pa.table({name: pa.array(values) for name, values in self._spans.items()})
        for route, span in self._row_numbers():
            yield spans.take(span).add_column(0, "topic", topics.take(route))

    def _row_numbers(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield the rows of the routes and of the spans that make up each batch. No topic is split between batches."""
        of_span, names = pd.factorize(self._spans["route"])
        of_route, topic = names.get_indexer(self._routes["route"]), pd.factorize(self._routes["topic"])[0]
        by_route = np.argsort(of_span, kind="stable")
        low, high = (np.searchsorted(of_span[by_route], of_route, side) for side in ("left", "right"))
        if not len(topic):
            yield low, high
            return
        batch = np.cumsum(high - low)[np.searchsorted(topic, topic)] // BATCH_ROWS
        for part in ranges_of(batch):
            row, at = expanded(low[part], high[part])
            route, span = part.start + row, by_route[at]
            order = np.argsort(topic[route] * len(of_span) + span, kind="stable")
            yield route[order], span[order]


class ReportTables(dict[str, pd.DataFrame]):
    """Tables by name. A `DueTable` among them becomes a DataFrame when it is first read."""

    def __getitem__(self, name: str) -> pd.DataFrame:
        table = super().__getitem__(name)
        if isinstance(table, DueTable):
            table = self[name] = table.whole()
        return table

    def __iter__(self) -> Iterator[str]:
        """Only if a subclass defines this do ``dict()``, ``copy`` and ``**`` call its ``__getitem__``."""
        return super().__iter__()

    # Those of dict would bypass `__getitem__`. Type checkers keep its signatures.
    if not TYPE_CHECKING:
        get = MutableMapping.get
        items = MutableMapping.items
        values = MutableMapping.values

    def pop(self, name: str, /, *default: object) -> pd.DataFrame:
        """Remove a table and return it."""
        table = super().pop(name, *default)
        return table.whole() if isinstance(table, DueTable) else table


def as_stored(tables: dict[str, pd.DataFrame]) -> Iterator[tuple[str, pd.DataFrame | DueTable]]:
    """Yield each name and table, without building ``due``."""
    yield from dict.items(tables)
