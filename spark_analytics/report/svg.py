"""Plots as SVG text, made by hand: no library, no network, sharp at any size. Pure."""

import base64
import html
import math
import struct
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from dep2p.spark_analytics.durations import ms_text, unit_of

COLOURS: Final = ("#2f6fde", "#d9822b", "#2a9d6f", "#b5489c", "#7a68d8", "#c0483f", "#5b8a97", "#8a7a2d")
WIDTH: Final = 560
HEIGHT: Final = 270
_LEFT, _RIGHT, _TOP, _BOTTOM = 58, 30, 12, 40  # on the right, half of a time fits


@dataclass(frozen=True, slots=True)
class Series:
    """A line: ``points`` as (x, y), a name for the legend."""

    name: str
    points: Sequence[tuple[float, float]]
    steps: bool = False
    dashed: bool = False


@dataclass(frozen=True, slots=True)
class Band:
    """An area between two lines over the same xs: (x, low, high)."""

    name: str
    points: Sequence[tuple[float, float, float]]


def escape(text: object) -> str:
    """Text that is safe in HTML and SVG; names in traces are untrusted."""
    return html.escape(str(text), quote=True)


def number(value: float) -> str:
    """A number as people write it on an axis."""
    if value == 0:
        return "0"
    size = abs(value)
    if size >= 1e6:
        return f"{value / 1e6:.4g}M"
    if size >= 1e4:
        return f"{value / 1e3:.4g}k"
    return f"{value:.3g}" if size < 100 else f"{value:.0f}"


def ticks(low: float, high: float, wanted: int = 5) -> list[float]:
    """Round numbers between two values."""
    if not high > low:
        return [low]
    raw = (high - low) / wanted
    unit = 10.0 ** math.floor(math.log10(raw))
    step = next(unit * factor for factor in (1, 2, 2.5, 5, 10) if unit * factor >= raw)
    first = math.ceil(low / step - 1e-9)
    return [round(n * step, 12) for n in range(first, math.floor(high / step + 1e-9) + 1)]


@dataclass(frozen=True, slots=True)
class TimeAxis:
    """Texts of seconds since ``base_s`` (Unix epoch, UTC), and ticks at round times of the day.

    All plots with this axis show the same ``span_s``, and its ``marks``: (seconds, text).
    """

    base_s: float
    with_days: bool = False
    span_s: float = 0.0
    marks: Sequence[tuple[float, str]] = ()

    def __call__(self, seconds: float) -> str:
        at = datetime.fromtimestamp(self.base_s + seconds, UTC)
        return f"{at:%d. %H:%M}" if self.with_days else f"{at:%H:%M:%S}"

    def ticks(self, low: float, high: float, wanted: int = 6) -> list[float]:
        """Ticks at the smallest round step that gives no more of them than wanted."""
        step = next((step for step in _STEPS_S if (high - low) / step <= wanted), 86_400.0 * math.ceil(high / 86_400))
        first = math.ceil((self.base_s + low) / step)
        last = math.floor((self.base_s + high) / step)
        return [n * step - self.base_s for n in range(first, last + 1)] or [low]


_STEPS_S: Final = (
    *(0.001, 0.01, 0.1, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800),
    *(3600, 7200, 10_800, 21_600, 43_200, 86_400, 7 * 86_400),
)


@dataclass(frozen=True, slots=True)
class DurationAxis:
    """Texts and ticks of a logarithmic axis whose values are milliseconds."""

    def __call__(self, ms: float) -> str:
        return ms_text(ms).replace(".0 ", " ")

    def ticks(self, low: float, high: float) -> list[float]:
        """Ticks at round durations, such as a minute or a day."""
        found = [ms for ms in _DURATIONS_MS if low <= ms <= high]
        return found[:: math.ceil(len(found) / 7)] if len(found) > 2 else log_ticks(low, high)


_DURATIONS_MS: Final = (0.01, 0.1, 1, 10, 100, 1e3, 1e4, 6e4, 6e5, 3.6e6, 2.16e7, 8.64e7, 7 * 8.64e7, 30 * 8.64e7)


def log_ticks(low: float, high: float) -> list[float]:
    """1, 2, 5 in each decade between two positive values."""
    decades = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    steps = (1, 2, 5) if len(decades) <= 4 else (1,)
    found = [step * 10.0**decade for decade in decades for step in steps if low <= step * 10.0**decade <= high]
    return found if len(found) > 1 else ticks(low, high)


@dataclass(frozen=True, slots=True)
class Axes:
    """``x``, ``y``: labels; ``x_text``: the text of a tick; ``y_range``: None for the lowest and highest value."""

    x: str = ""
    y: str = ""
    log_x: bool = False
    y_range: tuple[float | None, float | None] = (0.0, None)
    x_text: Callable[[float], str] = number


def plot(
    series: Sequence[Series],
    axes: Axes = Axes(),
    *,
    bands: Sequence[Band] = (),
) -> str:
    """Lines and bands over common axes; "" when there is nothing to show."""
    xs = [x for line in series for x, _ in line.points] + [x for band in bands for x, _, _ in band.points]
    ys = [y for line in series for _, y in line.points]
    ys += [y for band in bands for _, low, high in band.points for y in (low, high)]
    if not xs:
        return ""
    left, right = min(xs), max(xs)
    marks: Sequence[tuple[float, str]] = ()
    if isinstance(axes.x_text, TimeAxis) and axes.x_text.span_s:
        left, right, marks = 0.0, axes.x_text.span_s, axes.x_text.marks
    if axes.log_x:
        left = max(left, 1e-3)
        right = max(right, left * 1.01)
    elif right == left:
        right = left + 1
    bottom = axes.y_range[0] if axes.y_range[0] is not None else min(ys)
    top = axes.y_range[1] if axes.y_range[1] is not None else max(ys) + abs(max(ys)) * 0.05
    top = bottom + 1 if top <= bottom else top

    def at_x(x: float) -> float:
        share = (
            (math.log10(max(x, left)) - math.log10(left)) / (math.log10(right) - math.log10(left))
            if axes.log_x
            else (x - left) / (right - left)
        )
        return _LEFT + min(1.0, max(0.0, share)) * (WIDTH - _LEFT - _RIGHT)

    def at_y(y: float) -> float:
        return HEIGHT - _BOTTOM - (min(max(y, bottom), top) - bottom) / (top - bottom) * (HEIGHT - _TOP - _BOTTOM)

    across = log_ticks(left, right) if axes.log_x else ticks(left, right, 6)
    if isinstance(axes.x_text, TimeAxis | DurationAxis):
        across = axes.x_text.ticks(left, right)
    parts = [_axes(at_x, at_y, across, ticks(bottom, top), axes.x_text)]
    for number_, band in enumerate(bands):
        upper = [f"{at_x(x):.1f},{at_y(high):.1f}" for x, _, high in band.points]
        lower = [f"{at_x(x):.1f},{at_y(low):.1f}" for x, low, _ in reversed(band.points)]
        colour = COLOURS[number_ % len(COLOURS)]
        parts.append(f'<polygon points="{" ".join(upper + lower)}" fill="{colour}" opacity=".18"/>')
    for number_, line in enumerate(series):
        parts.append(_path(line, at_x, at_y, COLOURS[number_ % len(COLOURS)]))
    for place, (x, text) in enumerate(mark for mark in marks if left <= mark[0] <= right):
        anchor, shift = ("end", -3) if at_x(x) > WIDTH * 0.7 else ("start", 3)
        parts.append(
            f'<line class="mark" x1="{at_x(x):.1f}" x2="{at_x(x):.1f}" y1="{_TOP}" y2="{HEIGHT - _BOTTOM}"/>'
            f'<text class="small" x="{at_x(x) + shift:.1f}" y="{_TOP + 20 + 11 * place}" text-anchor="{anchor}">'
            f"{escape(text)}</text>"
        )
    parts.append(_labels(axes.x, axes.y))
    named = [(line.name, COLOURS[n % len(COLOURS)]) for n, line in enumerate(series) if line.name]
    return _legend(named) + _svg("".join(parts), f"{axes.y} over {axes.x}")


def _path(line: Series, at_x: Callable[[float], float], at_y: Callable[[float], float], colour: str) -> str:
    places: list[str] = []
    previous = None
    for x, y in line.points:
        if line.steps and previous is not None:
            places.append(f"{at_x(x):.1f},{previous}")
        previous = f"{at_y(y):.1f}"
        places.append(f"{at_x(x):.1f},{previous}")
    dash = ' stroke-dasharray="5 4"' if line.dashed else ""
    joined = " ".join(places)
    title = f"<title>{escape(line.name)}</title>" if line.name else ""
    if len(places) == 1:  # a line of one point is invisible
        return '<circle cx="{}" cy="{}" r="3" '.format(*places[0].split(",")) + f'fill="{colour}">{title}</circle>'
    return f'<polyline points="{joined}" fill="none" stroke="{colour}" stroke-width="1.8"{dash}>{title}</polyline>'


def bars(values: Sequence[tuple[str, float]], *, x_label: str = "", y_label: str = "") -> str:
    """Upright bars with their names below."""
    if not values:
        return ""
    top = max(value for _, value in values) * 1.08 or 1.0
    room = (WIDTH - _LEFT - _RIGHT) / len(values)

    def at_y(y: float) -> float:
        return HEIGHT - _BOTTOM - y / top * (HEIGHT - _TOP - _BOTTOM)

    parts = [_axes(lambda x: x, at_y, [], ticks(0, top), number)]
    longest = max(min(len(name), 18) for name, _ in values)
    every = max(1, math.ceil((longest + 2) * 9 / room))
    for place, (name, value) in enumerate(values):
        x = _LEFT + place * room
        parts.append(
            f'<rect x="{x + room * 0.12:.1f}" y="{at_y(value):.1f}" width="{room * 0.76:.1f}" '
            f'height="{max(0.0, HEIGHT - _BOTTOM - at_y(value)):.1f}" fill="{COLOURS[0]}">'
            f"<title>{escape(name)}: {number(value)}</title></rect>"
        )
        if place % every == 0:
            parts.append(
                f'<text class="tick" x="{x + room / 2:.1f}" y="{HEIGHT - _BOTTOM + 14}" text-anchor="middle">'
                f"{escape(name[:18])}</text>"
            )
    parts.append(_labels(x_label, y_label))
    return _svg("".join(parts), f"{y_label} by {x_label}")


@dataclass(frozen=True, slots=True)
class Scale:
    """The colours of the values from ``low`` to ``high``, and the text of a value."""

    low: float
    high: float
    colours: Sequence[tuple[int, int, int]]
    text: Callable[[float], str] = number


def heat_map(
    cells: Sequence[Sequence[float | None]],
    scale: Scale,
    *,
    x_label: str,
    y_label: str,
    x_ends: tuple[str, str] = ("", ""),
    rows: Sequence[tuple[str, str]] = (),
    columns: Sequence[str] = (),
) -> str:
    """Rows of cells, the first on top; None is left empty. The picture is a PNG within the SVG: small at any size.

    ``rows``: the label and the tooltip of each row. ``columns``: the label of each column.
    """
    if not cells or not cells[0]:
        return ""
    left = _margin(label for label, _ in rows) + 14
    colours = {value: _blend(value, scale) for value in {value for row in cells for value in row}}
    pixels = [[colours[value] for value in row] for row in cells]
    width, height = WIDTH - left - _RIGHT - 60, HEIGHT - _TOP - _BOTTOM
    image = f'<image href="{png(pixels)}" x="{left}" y="{_TOP}" width="{width}" height="{height}" '
    image += 'preserveAspectRatio="none" style="image-rendering:pixelated"/>'
    bar = png([[_blend(scale.high - (scale.high - scale.low) * n / 63, scale)] for n in range(64)])
    x = left + width + 14
    key = f'<image href="{bar}" x="{x}" y="{_TOP}" width="12" height="{height}" preserveAspectRatio="none"/>'
    key += f'<text class="tick" x="{x + 16}" y="{_TOP + 8}">{escape(scale.text(scale.high))}</text>'
    key += f'<text class="tick" x="{x + 16}" y="{_TOP + height}">{escape(scale.text(scale.low))}</text>'
    ends = f'<text class="tick" x="{left}" y="{HEIGHT - _BOTTOM + 14}">{escape(x_ends[0])}</text>'
    ends += f'<text class="tick" x="{left + width}" y="{HEIGHT - _BOTTOM + 14}" text-anchor="end">{escape(x_ends[1])}'
    ends += "</text>"
    frame = f'<rect class="frame" x="{left}" y="{_TOP}" width="{width}" height="{height}"/>'
    step = height / len(cells)
    for place, (label, tip) in enumerate(rows):
        y = _TOP + place * step
        frame += f'<rect class="row" x="{left}" y="{y:.1f}" width="{width}" height="{step:.1f}">'
        frame += f"<title>{escape(tip)}</title></rect>"
        if place % math.ceil(10 / step) == 0:
            frame += f'<text class="small" x="{left - 3}" y="{y + step / 2 + 3:.1f}" text-anchor="end">'
            frame += f"{escape(_margin_label(label))}</text>"
    whole = HEIGHT + (_margin(columns) - 10 if columns else 0)
    frame += _column_labels(columns, left, width, _TOP + height)
    return _svg(image + frame + key + ends + _labels(x_label, y_label, whole), f"{y_label} by {x_label}", whole)


def _column_labels(labels: Sequence[str], left: float, width: float, top: float) -> str:
    """Write the labels upright below their columns. Where not all fit, each column still has a tooltip."""
    text, height = "", _margin(labels) - 8
    for place, label in enumerate(labels):
        step = width / len(labels)
        x = left + place * step
        if place % math.ceil(10 / step) == 0:
            text += f'<text class="small" transform="translate({x + step / 2 + 3:.1f} {top + 4}) rotate(-90)" '
            text += f'text-anchor="end">{escape(_margin_label(label))}</text>'
        text += f'<rect class="row" x="{x:.1f}" y="{top}" width="{step:.1f}" height="{height}">'
        text += f"<title>{escape(label)}</title></rect>"
    return text


def tree(rows: Sequence[tuple[str, str | None, int, float]]) -> str:
    """A first-delivery tree over time: (node, parent, hops, latency in ms), the publisher first."""
    if not rows:
        return ""
    known = {node for node, _, _, _ in rows}
    left = _margin(known)
    children: dict[str | None, list[str]] = {}
    for node, parent, _, _ in rows:
        children.setdefault(parent if parent in known else None, []).append(node)
    order: list[str] = []
    stack = list(reversed(children.get(None, [])))
    seen: set[str] = set()
    while stack:
        node = stack.pop()
        if node in seen:
            continue
        seen.add(node)
        order.append(node)
        stack.extend(reversed(children.get(node, [])))
    places = {node: place for place, node in enumerate(order)}
    height = min(620, max(HEIGHT, 64 + 10 * len(order)))
    right = max(late for _, _, _, late in rows) or 1.0
    at = {
        node: (
            left + max(0.0, late) / right * (WIDTH - left - _RIGHT - 10),
            _TOP + 6 + places[node] / max(1, len(order) - 1) * (height - _TOP - _BOTTOM - 12),
        )
        for node, _, _, late in rows
        if node in places
    }
    parts: list[str] = []
    unit_s, unit = unit_of(right / 1000)
    for x in ticks(0, right / 1000 / unit_s, 6):
        place = left + x * 1000 * unit_s / right * (WIDTH - left - _RIGHT - 10)
        parts.append(f'<line class="grid" x1="{place:.1f}" x2="{place:.1f}" y1="{_TOP}" y2="{height - _BOTTOM}"/>')
        parts.append(
            f'<text class="tick" x="{place:.1f}" y="{height - _BOTTOM + 14}" text-anchor="middle">{number(x)}</text>'
        )
    for node, parent, hops, _ in rows:
        if parent in at and node in at:
            (x1, y1), (x2, y2) = at[parent], at[node]
            middle = (x1 + x2) / 2
            parts.append(
                f'<path d="M{x1:.1f} {y1:.1f}C{middle:.1f} {y1:.1f} {middle:.1f} {y2:.1f} {x2:.1f} {y2:.1f}" '
                f'fill="none" stroke="{COLOURS[max(0, hops) % len(COLOURS)]}" stroke-width="1" opacity=".55"/>'
            )
    for node, _, hops, late in rows:
        if node in at:
            x, y = at[node]
            parts.append(
                f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{5 if hops == 0 else 3}" '
                f'fill="{COLOURS[max(0, hops) % len(COLOURS)]}"><title>{escape(node)}: {ms_text(late)}, '
                f"{hops if hops >= 0 else 'unknown'} hop{'s' * (hops != 1)}</title></circle>"
            )
            if len(order) <= 60:
                parts.append(
                    f'<text class="small" x="{left - 8}" y="{y + 3:.1f}" text-anchor="end">'
                    f"{escape(_margin_label(node))}</text>"
                )
    parts.append(_labels(f"{unit} after the publish", "", height))
    most = max(hops for _, _, hops, _ in rows)
    words = {0: "publisher", 1: "1 hop"}
    named = [(words.get(hops, f"{hops} hops"), COLOURS[hops % len(COLOURS)]) for hops in range(0, most + 1)]
    return _legend(named) + _svg("".join(parts), "propagation tree", height)


@dataclass(frozen=True, slots=True)
class RingFrame:
    """A graph at one time: for each node the number of its colour, and the links between the numbers of nodes."""

    caption: str
    colours: Sequence[int]
    links: Sequence[tuple[int, int]]


def rings(nodes: Sequence[str], frames: Sequence[RingFrame], legend: Sequence[tuple[str, int]]) -> str:
    """Graphs in rows of three, each with the nodes at the same places of a ring."""
    cell, parts = WIDTH / 3, list[str]()
    angles = [2 * math.pi * place / len(nodes) for place in range(len(nodes))]
    for place, frame in enumerate(frames):
        x, y = (place % 3 + 0.5) * cell, (place // 3 + 0.46) * cell
        at = [(round(x + 74 * math.sin(angle), 1), round(y - 74 * math.cos(angle), 1)) for angle in angles]
        path = "".join("M{:.0f} {:.0f}L{:.0f} {:.0f}".format(*at[one], *at[other]) for one, other in frame.links)
        parts.append(f'<path class="axis" stroke-width=".4" opacity=".6" d="{path}"/>')
        for node, (cx, cy), colour in zip(nodes, at, frame.colours, strict=True):
            parts.append(
                f'<circle cx="{cx}" cy="{cy}" r="2.4" fill="{COLOURS[colour]}"><title>{escape(node)}</title></circle>'
            )
        parts.append(f'<text x="{x:.0f}" y="{y + 92:.0f}" text-anchor="middle">{escape(frame.caption)}</text>')
    named = [(name, COLOURS[colour]) for name, colour in legend]
    return _legend(named) + _svg("".join(parts), "the mesh over time", round(math.ceil(len(frames) / 3) * cell))


def shown_of(shown: int, there: int) -> str:
    """Return the words for the end of a caption when not all is shown."""
    return f"; shown: {shown:,} of {there:,}" if shown < there else ""


def _margin_label(name: str) -> str:
    """Shorten a name to the margin of a plot. Ids and numbered names differ at their ends."""
    return name if len(name) <= 24 else f"{name[:8]}…{name[-4:]}"


def _margin(names: Iterable[str]) -> int:
    """Return the width of a left margin that has room for these names."""
    return max([_LEFT, *(12 + _small_text_width(_margin_label(name)) for name in names)])


def _small_text_width(text: str) -> int:
    """Estimate for a wide font such as DejaVu Sans. A peer id has many capitals."""
    return sum(10 if each in "MWmw…" or not each.isascii() else 8 if each.isupper() else 7 for each in text)


def png(pixels: Sequence[Sequence[tuple[int, int, int, int]]]) -> str:
    """RGBA pixels as a data URI."""
    raw = b"".join(b"\x00" + b"".join(bytes(pixel) for pixel in row) for row in pixels)
    head = struct.pack(">IIBBBBB", len(pixels[0]), len(pixels), 8, 6, 0, 0, 0)
    chunks = ((b"IHDR", head), (b"IDAT", zlib.compress(raw)), (b"IEND", b""))
    data = b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(body)) + name + body + struct.pack(">I", zlib.crc32(name + body)) for name, body in chunks
    )
    return "data:image/png;base64," + base64.b64encode(data).decode("ascii")


def _blend(value: float | None, scale: Scale) -> tuple[int, int, int, int]:
    if value is None:
        return (0, 0, 0, 0)
    low, high, colours = scale.low, scale.high, scale.colours
    share = 0.0 if high <= low else min(1.0, max(0.0, (value - low) / (high - low)))
    place = share * (len(colours) - 1)
    first = min(len(colours) - 2, int(place))
    part = place - first
    one, two = colours[first], colours[first + 1]
    red, green, blue = (round(a + (b - a) * part) for a, b in zip(one, two, strict=True))
    return (red, green, blue, 255)


def _axes(
    at_x: Callable[[float], float],
    at_y: Callable[[float], float],
    xs: Sequence[float],
    ys: Sequence[float],
    x_text: Callable[[float], str],
) -> str:
    parts: list[str] = []
    for y in ys:
        place = at_y(y)
        parts.append(f'<line class="grid" x1="{_LEFT}" x2="{WIDTH - _RIGHT}" y1="{place:.1f}" y2="{place:.1f}"/>')
        parts.append(f'<text class="tick" x="{_LEFT - 6}" y="{place + 4:.1f}" text-anchor="end">{number(y)}</text>')
    for x in xs:
        place = at_x(x)
        parts.append(
            f'<line class="grid" x1="{place:.1f}" x2="{place:.1f}" y1="{_TOP}" y2="{HEIGHT - _BOTTOM}"/>'
            f'<text class="tick" x="{place:.1f}" y="{HEIGHT - _BOTTOM + 14}" text-anchor="middle">{escape(x_text(x))}'
            "</text>"
        )
    base = HEIGHT - _BOTTOM
    parts.append(f'<line class="axis" x1="{_LEFT}" x2="{WIDTH - _RIGHT}" y1="{base}" y2="{base}"/>')
    return "".join(parts)


def _labels(x_label: str, y_label: str, height: int = HEIGHT) -> str:
    text = (
        f'<text class="label" x="{(WIDTH + _LEFT) / 2}" y="{height - 6}" text-anchor="middle">{escape(x_label)}</text>'
    )
    if y_label:
        middle = height / 2 - 14
        text += f'<text class="label" transform="translate(13 {middle}) rotate(-90)" text-anchor="middle">'
        text += f"{escape(y_label)}</text>"
    return text


def _legend(named: Sequence[tuple[str, str]]) -> str:
    if not named:
        return ""
    items = "".join(f'<span><i style="background:{colour}"></i>{escape(name)}</span>' for name, colour in named)
    return f'<p class="legend">{items}</p>'


def _svg(content: str, label: str, height: int = HEIGHT) -> str:
    tall = ' class="tall"' if height > 1.75 * HEIGHT else ""  # its card takes two rows
    return f'<svg viewBox="0 0 {WIDTH} {height}"{tall} role="img" aria-label="{escape(label)}">{content}</svg>'
