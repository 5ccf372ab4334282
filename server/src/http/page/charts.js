// Charts over time, drawn by uPlot.

import { $, clock, known } from "./elements.js";

const HEIGHT = 170;
/** Shortest time on the axis. */
const MIN_SECONDS = 30;

/** The value of a CSS variable in the current color scheme. A canvas knows neither variables nor `light-dark()`. */
function resolve(color) {
  $("color-sample").style.color = `var(${color})`;
  return getComputedStyle($("color-sample")).color;
}

/** Positions of the values without a neighbor, which no line would show. */
function isolatedPoints(plot, series) {
  const values = plot.data[series];
  const has = (i) => typeof values[i] === "number";
  return [...values.keys()].filter((i) => has(i) && !has(i - 1) && !has(i + 1));
}

export class Chart {
  /** Each line has a `label`, a `color` and optionally a `dash`. Without `max`, the axis follows the values. */
  constructor(id, format, lines, max, height = HEIGHT) {
    const axis = { stroke: () => resolve("--muted"), grid: { stroke: () => resolve("--line"), width: 1 }, ticks: { show: false } };
    const series = ({ label, color, dash }) => ({
      label,
      dash,
      width: 2,
      stroke: () => resolve(color),
      points: { show: false, filter: isolatedPoints, size: 5, fill: () => resolve(color) },
      value: (_plot, value, _series, position) => (position === null ? "" : known(value, format)),
    });
    const times = (_plot, ticks, _axis, _space, step) => ticks.map((tick) => clock(tick).slice(0, step < 60 ? 8 : 5));
    this.parent = $(id);
    this.height = height;
    this.options = {
      padding: [10, 26, 0, 0],
      cursor: { y: false, drag: { x: false } },
      legend: { markers: { stroke: (_plot, i) => `var(${lines[i - 1].color})`, dash: (_plot, i) => (lines[i - 1].dash ? "dashed" : "solid") } },
      scales: {
        x: { range: ({ data: [all] }) => [Math.min(all[0], all.at(-1) - MIN_SECONDS), all.at(-1)] },
        y: { range: (_plot, _least, most) => [0, max ?? 1.1 * (most || 1e6)] },
      },
      axes: [
        { ...axis, size: 28, space: 70, values: times },
        { ...axis, size: 56, space: 28, values: (_plot, ticks) => ticks.map((tick) => format(tick)) },
      ],
      series: [{}, ...lines.map(series)],
    };
    new ResizeObserver(() => this.parent.clientWidth && this.plot?.setSize(this.size())).observe(this.parent);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot?.redraw());
  }

  size() {
    return { width: this.parent.clientWidth, height: this.height };
  }

  /** Removes the chart from the page. */
  remove() {
    this.plot?.destroy();
    this.plot = null;
  }

  /** `data` has the times in seconds, and then the values of each line. */
  show(data) {
    if (this.plot) this.plot.setData(data);
    else this.plot = new uPlot({ ...this.options, ...this.size() }, data, this.parent);
  }
}
