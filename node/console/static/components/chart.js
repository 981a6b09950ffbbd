// Draws time series with uPlot.

import { timestamp } from "../lib/format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../lib/ui.js";
import uPlot from "../vendor/uplot.js";

const HEIGHT = 170;
const SPAN_S_MIN = 30;
// Ticks at these distances are round numbers in binary units.
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, exponent) => 2 ** exponent);

/** @typedef {object} ChartOptions
 * @property {string} title
 * @property {number[]} times In milliseconds since 1970.
 * @property {Record<string, (number | null)[]>} series The values of each label. Null is a gap.
 * @property {(value: number | null | undefined) => string} format */

/** @param {ChartOptions} options */
export function chart(options) {
  return html`<${Chart} ...${options} />`;
}

/** @param {ChartOptions} props */
function Chart({ title, times, series, format }) {
  const container = useRef(/** @type {HTMLDivElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | undefined} */ (undefined));
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  const [hovered, setHovered] = useState(/** @type {number | null} */ (null));
  const labels = Object.keys(series);

  useEffect(() => {
    const update = () => setTheme(document.documentElement.dataset.theme);
    addEventListener("themechange", update);
    return () => removeEventListener("themechange", update);
  }, []);
  useLayoutEffect(() => {
    const element = container.current;
    if (!element) return;
    const options = plotOptions(element, labels, format, setHovered);
    const created = new uPlot(options, [[], ...labels.map(() => [])], element);
    plot.current = created;
    const observer = new ResizeObserver(() => {
      created.setSize({ width: element.clientWidth, height: HEIGHT });
    });
    observer.observe(element);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [theme, labels.join()]);
  useLayoutEffect(() => {
    plot.current?.setData([times.map((ms) => ms / 1000), ...Object.values(series)]);
  }, [theme, times, series]);

  const index = hovered ?? times.length - 1;
  return html`<section class="card chart" aria-label=${title}>
    <header>
      <h2>${title}</h2>
      ${hovered !== null && html`<span class="muted">${timestamp(times[index])}</span>`}
    </header>
    <div class="plot" ref=${container} data-empty=${times.length < 2} />
    ${times.length < 2 && html`<p class="collecting muted">Collecting samples…</p>`}
    <ul class="legend">
      ${labels.map(
        (label, position) =>
          html`<li class="series-${position}">${label} <strong>${format(series[label][index])}</strong></li>`,
      )}
    </ul>
  </section>`;
}

/** @param {HTMLElement} element
 * @param {string[]} labels
 * @param {ChartOptions["format"]} format
 * @param {(index: number | null) => void} onHover
 * @returns {uPlot.Options} */
function plotOptions(element, labels, format, onHover) {
  const style = getComputedStyle(element);
  /** @param {string} name */
  const color = (name) => style.getPropertyValue(`--${name}`).trim();
  const axis = { stroke: color("muted"), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    padding: [10, 24, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
    scales: {
      x: { range: timeRange },
      y: { range: (_, _min, max) => [0, Math.max(1, (max ?? 0) * 1.15)] },
    },
    axes: [
      {
        ...axis,
        size: 26,
        space: 90,
        grid: { show: false },
        values: (_, ticks) => ticks.map((seconds) => timestamp(seconds * 1000).slice(11)),
      },
      {
        ...axis,
        size: 66,
        ...(format(1024).includes("KiB") && { incrs: POWERS_OF_TWO }),
        space: 36,
        grid: { stroke: color("border"), width: 1 },
        values: (_, ticks) => ticks.map(format),
      },
    ],
    series: [
      {},
      ...labels.map((label, position) => ({
        label,
        width: 1.75,
        stroke: color(`series-${position}`),
        fill: position ? undefined : `${color("series-0")}1a`,
        points: { show: false, size: 4, filter: isolatedPoints },
      })),
    ],
  };
}

/** @param {uPlot} plot
 * @returns {[number, number]} */
function timeRange({ data: [times] }) {
  const last = times[times.length - 1] ?? Date.now() / 1000;
  return [Math.min(times[0] ?? last, last - SPAN_S_MIN), last];
}

/** Returns the values between two gaps, which a line alone would not show.
 * @param {uPlot} plot
 * @param {number} series */
function isolatedPoints(plot, series) {
  const values = Array.from(plot.data[series]);
  const isGap = (/** @type {number} */ index) => values[index] == null;
  return [...values.keys()].filter((it) => !isGap(it) && isGap(it - 1) && isGap(it + 1));
}
