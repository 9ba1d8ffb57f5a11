// Figures over time. The legend has the newest values, or those under the pointer; a screen reader gets a summary.
import { atLeast, byteRate, clock, number } from "./format.js";
import { Card } from "./parts.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";

const HEIGHT = 160;
const SPAN_MIN_S = 60;
const POWERS_OF_TWO = Array.from({ length: 40 }, (_, power) => 2 ** power);
const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function options(lines, format, onPoint) {
  const axis = { stroke: () => colour("muted"), ticks: { show: false }, font: "11px system-ui, sans-serif" };
  return {
    width: 100,
    height: HEIGHT,
    padding: [10, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    scales: {
      x: {
        range: ({ data: [times] }) =>
          times?.length ? [Math.min(times[0], times.at(-1) - SPAN_MIN_S), times.at(-1)] : [null, null],
      },
      y: { range: (_, low, high) => [0, Math.max(4, high * 1.15)] },
    },
    axes: [
      { ...axis, grid: { show: false }, size: 28, space: 90, values: (_, ticks) => ticks.map(clock) },
      {
        ...axis,
        ...(format === byteRate && { incrs: POWERS_OF_TWO }),
        grid: { stroke: () => colour("line"), width: 1 },
        size: 76,
        values: (_, ticks) => ticks.map(format),
      },
    ],
    series: [
      {},
      ...lines.map((_, index) => ({
        stroke: () => colour(`plot-${index}`),
        fill: index ? undefined : () => `${colour("plot-0")}1f`,
        dash: [[], [6, 3], [2, 3]][index],
        width: 2,
        points: { show: false },
      })),
    ],
    hooks: { setCursor: [(plot) => onPoint(plot.cursor.idx)] },
  };
}

/** `series` names up to three series of `history`: { in_per_s: "in" }. `isPart`: the newest values leave out shards. */
export function Plot({ title, history, series, format = number, isPart = false }) {
  const [box, plot] = [useRef(), useRef()];
  const [point, setPoint] = useState(null);
  const lines = Object.entries(series).map(([name, label]) => ({ label, values: history[name] }));
  useLayoutEffect(() => {
    plot.current = new window.uPlot(options(lines, format, setPoint), [], box.current);
    const sizes = new ResizeObserver(([{ contentRect }]) =>
      plot.current.setSize({ width: contentRect.width, height: contentRect.height }),
    );
    sizes.observe(box.current);
    return () => {
      sizes.disconnect();
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    plot.current.setData([history.time_s, ...lines.map((line) => line.values)]);
  });
  const summary = lines.map(({ label, values }) => `${label} at most ${format(Math.max(0, ...values))}`).join(", ");
  const legend = lines.map(
    ({ label, values }, index) =>
      html`<span class="legend plot-${index}">${label} <b>${atLeast(values.at(point ?? -1), isPart && point === null, format)}</b></span>`,
  );
  return html`<${Card} title=${title} tools=${legend}
    ><div class="plot" ref=${box} role="img" aria-label="${title}: ${summary}"
  /><//>`;
}
