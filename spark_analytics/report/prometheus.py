"""The figures of a report in Prometheus' text format, for the textfile collector of its node exporter."""

import re
from collections.abc import Iterator
from functools import cache

from dep2p.spark_analytics.compare import readings
from dep2p.spark_analytics.metrics.figures import Figures

_PER_SECOND = {"ms": 1e3, "us": 1e6, "s": 1.0}


def exposition(figures: Figures) -> Iterator[str]:
    """Yield the lines of a gauge ``dep2p_trace_<name>`` for each figure, with times in seconds."""
    families: dict[str, dict[str, float]] = {"last_event_timestamp_seconds": {"": figures["to_us"] / 1e6}}
    gauge_of, label_text = cache(_gauge_of), cache(_label_text)  # so all figures of a topic share one text
    for reading in readings({**figures, "batches": []}):  # each batch would be a new series
        name, divisor = gauge_of(reading.name)
        families.setdefault(name, {})[label_text(reading.labels)] = reading.value / divisor
    for name, samples in families.items():
        yield f"# TYPE dep2p_trace_{name} gauge\n"
        for labels, value in samples.items():
            yield f"dep2p_trace_{name}{labels} {value!r}\n"


def _gauge_of(figure: str) -> tuple[str, float]:
    """Return the name of a figure's gauge, and the divisor that converts a time to seconds."""
    stem, _, unit = figure.rpartition("_")
    name = f"{stem}_seconds" if unit in _PER_SECOND else figure
    return re.sub(r"[^a-zA-Z0-9]", "_", name), _PER_SECOND.get(unit, 1.0)


def _label_text(labels: tuple[tuple[str, str], ...]) -> str:
    text = ",".join(f'{key}="{_escaped(value)}"' for key, value in labels)
    return text and f"{{{text}}}"


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
