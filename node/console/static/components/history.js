// Joins the history that the nodes keep with the browser's own samples, over a chosen period.

import { admin } from "../lib/api.js";
import { timestamp } from "../lib/format.js";
import { useQuery } from "../lib/query.js";
import { setParams, useRoute } from "../lib/router.js";
import { GAP_MS, latest } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { button, segmented } from "./page.js";

/** @import { Measure, Sample } from "../lib/statistics.js" */
/** @import { ChartOptions } from "./chart.js" */
/** @typedef {{node_id?: number, topic?: string, subscription?: string}} Scope */
/** @typedef {(measures: Record<string, Measure>) => Pick<ChartOptions, "times" | "series">} Plot */
/** @typedef {(plot: Plot) => import("../lib/ui.js").Content} Draw */

const SPANS = { 1: "1 min", 5: "5 min", 15: "15 min", 60: "1 h", 360: "6 h", 1440: "24 h" };
const KEPT_MS = 24 * 3_600_000;
const RELOAD_MS = 60_000;

/** Shows the choice of a period, above the charts that `draw` returns.
 * @param {Scope} scope
 * @param {Sample[]} samples
 * @param {Draw} draw */
export function overTime(scope, samples, draw) {
  return html`<${History} scope=${scope} samples=${samples} draw=${draw} />`;
}

/** @param {{scope: Scope, samples: Sample[], draw: Draw}} props */
function History({ scope, samples, draw }) {
  const { params } = useRoute();
  const minutes = Object.keys(SPANS).includes(params.minutes) ? params.minutes : "60";
  const range_ms = Number(minutes) * 60_000;
  const end_ms = /^\d{1,15}$/.test(params.until ?? "") ? Number(params.until) : 0;
  const request = { ...scope, range_ms, end_ms };
  const query = useQuery(
    [request],
    (signal) => admin("GetStatisticsHistory", request, signal),
    end_ms ? 0 : RELOAD_MS,
  );
  const { at, now_ms } = latest(samples);
  const live = end_ms ? [] : lastRun(samples).filter((it) => at - it.at <= range_ms);
  /** @param {number} ms */
  const move = (ms) => {
    const until = Math.max((end_ms || now_ms) + ms, now_ms - KEPT_MS + range_ms);
    setParams({ until: until > now_ms - range_ms / 10 ? "" : String(until) });
  };
  return [
    html`<div class="row spread">
      <span class="muted">
        ${query.error ? `The history is not available: ${query.error.message}` : end_ms > 0 && `Until ${timestamp(end_ms)}`}
      </span>
      <div class="row">
        ${range_ms < KEPT_MS && button("Earlier", () => move(-range_ms / 2), { kind: "small" })}
        ${end_ms > 0 && button("Later", () => move(range_ms / 2), { kind: "small" })}
        ${end_ms > 0 && button("Now", () => setParams({ until: "" }), { kind: "small" })}
        ${segmented("Time span", SPANS, minutes, (next) => setParams({ minutes: next }))}
      </div>
    </div>`,
    draw((measures) => plotted(query.data, live, measures, at - now_ms)),
  ];
}

/** Returns the samples since the last pause in polling.
 * @param {Sample[]} samples */
function lastRun(samples) {
  let first = samples.length - 1;
  while (first && samples[first].at - samples[first - 1].at <= GAP_MS) first--;
  return samples.slice(first);
}

/** Uses the history up to the second sample, which is the first that has rates.
 * @param {Api.GetStatisticsHistoryResponse | undefined} history
 * @param {Sample[]} live
 * @param {Record<string, Measure>} measures
 * @param {number} aheadMs How far the browser's clock is ahead of the nodes'. */
function plotted(history, live, measures, aheadMs) {
  const { is_recorded = [], series = [], start_ms = 0, step_ms = 0 } = history ?? {};
  const [first, last] = [is_recorded.indexOf(true), is_recorded.lastIndexOf(true)];
  const steps = [...is_recorded.keys()]
    .map((step) => ({ step, at: start_ms + step * step_ms + aheadMs }))
    .filter(
      ({ step, at }) => first >= 0 && step >= first && (live[1] ? at < live[1].at : step <= last),
    )
    // The latest step may not have been recorded yet, which is no gap.
    .filter(({ step }) => step <= last || step < is_recorded.length - 1);
  const skipped = steps.length ? 1 : 0;
  /** @param {Measure} measure */
  const values = (measure) => {
    const past = series.find((it) => it.name === measure.series)?.values;
    return [
      ...steps.map(({ step }) => {
        const value = is_recorded[step] ? (past?.[step] ?? 0) : -1;
        return value < 0 ? null : value;
      }),
      ...live.map((now, index) => measure(now, live[index - 1])).slice(skipped),
    ];
  };
  return {
    times: [...steps, ...live.slice(skipped)].map((it) => it.at),
    series: Object.fromEntries(Object.entries(measures).map(([label, it]) => [label, values(it)])),
  };
}
