// Lets the user choose the partition, and the offset or time, from which records are listed.

import { timestamp } from "../lib/format.js";
import { useRoute } from "../lib/router.js";
import { html, useLayoutEffect, useState } from "../lib/ui.js";
import { QueryForm, queryKey } from "./query-form.js";

/** @import { Content } from "../lib/ui.js" */
/** @typedef {{partitions: number, newest?: boolean, search?: string, keep?: string[], children?: Content}} Props */

const FILTER_HINT = "Filter, such as body.customer.id == 7";
const STARTS = { oldest: "From the oldest", offset: "From an offset", time: "From a time" };

/** Returns the chosen start as the query parameters of a read.
 * @param {Record<string, string>} params
 * @returns {Record<string, string>} */
export function readStart({ start, at = "" }) {
  return start === "time" ? { start_time_ms: at } : { start: start === "offset" ? at : "earliest" };
}

/** A link holds an absolute time, so that it means the same in every time zone.
 * @param {Record<string, string>} values */
function withAbsoluteTime(values) {
  return values.start === "time"
    ? { ...values, at: String(new Date(values.at).getTime()) }
    : values;
}

/** Returns the parameters of the list, overridden by what was typed into its StartForm since.
 * @param {HTMLFormElement} form
 * @param {Record<string, string>} params */
export function typedParams(form, params) {
  const entries = [...new FormData(form)].map(([name, it]) => [name, String(it).trim()]);
  return { ...params, ...withAbsoluteTime(Object.fromEntries(entries.filter(([, it]) => it))) };
}

/** Sets the URL parameters `partition`, `start`, `at`, `filter` and, if it has that label,
 * `search`. Of the others, it retains those in `keep`.
 * @param {Props} props */
export function StartForm({ partitions, newest, search, keep = [], children }) {
  const { params } = useRoute();
  const starts = { ...(newest && { newest: "Newest" }), ...STARTS };
  const linked = params.start ?? Object.keys(starts)[0];
  const [start, setStart] = useState(linked);
  useLayoutEffect(() => setStart(linked), [queryKey(params)]);
  const at = params.start === start ? params.at : "";
  /** @param {Record<string, string>} values */
  const convert = (values) => ({
    ...Object.fromEntries(keep.map((name) => [name, params[name]])),
    ...withAbsoluteTime(values),
  });
  return html`<${QueryForm} convert=${convert}>
    ${search && html`<input type="search" class="grow" name="search" aria-label=${search} placeholder="Search keys, values and headers" defaultValue=${params.search ?? ""} />`}
    <input type="text" class="grow" name="filter" aria-label="Filter" placeholder=${FILTER_HINT} spellcheck=${false} autocomplete="off" defaultValue=${params.filter ?? ""} />
    <input type="number" class="narrow" name="partition" aria-label="Partition" placeholder="All partitions" min="0" max=${partitions - 1}
      required=${start === "offset" && partitions > 1} defaultValue=${params.partition ?? ""} />
    <select name="start" aria-label="Start" value=${start} onInput=${(/** @type {any} */ event) => setStart(event.currentTarget.value)}>
      ${Object.entries(starts).map(([value, label]) => html`<option value=${value}>${label}</option>`)}
    </select>
    ${start === "offset" && html`<input type="number" class="narrow" name="at" aria-label="Offset" placeholder="Offset" min="0" required defaultValue=${at} />`}
    ${start === "time" && html`<input type="datetime-local" step="1" name="at" aria-label="Local time" required defaultValue=${at && timestamp(Number(at)).replace(" ", "T")} />`}
    <button type="submit">${search ? "Search" : "Show"}</button>${children}
  <//>`;
}
