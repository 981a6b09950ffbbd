// Loads a list of topics, subscriptions or queues of any length. The browser filters and pages a
// short one, and the node a long one.

import { admin } from "../lib/api.js";
import { count, plural } from "../lib/format.js";
import { STATISTICS_MAX } from "../lib/listing.js";
import { NORMAL_MS, SLOW_MS, useQuery } from "../lib/query.js";
import { setParams, useRoute } from "../lib/router.js";
import { html, useState } from "../lib/ui.js";
import { segmented } from "./page.js";
import { empty, loaded, notice } from "./states.js";
import { useTokenPage } from "./token-pages.js";

/** @import { Content } from "../lib/ui.js" */

const TYPING_MS = 200;
const ORDERS = { name: "Name", size: "Size", backlog: "Backlog", rate: "Rate" };

/** @template T
 * @param {string} noun
 * @param {(request: {name_contains: string, page_size: number, page_token: string, order?: Api.ListOrder}, signal: AbortSignal) => Promise<[T[], string]>} fetchPage
 * Returns the items of a page and the token of the next one. */
export function useListing(noun, fetchPage) {
  const { q: filter = "", by = "" } = useRoute().params;
  const order = Object.keys(ORDERS).includes(by) ? by : "name";
  const [isLong, setLong] = useState(false);
  const { paging, controls } = useTokenPage();

  /** @param {AbortSignal} signal */
  async function loadAll(signal) {
    const request = { name_contains: "", page_size: STATISTICS_MAX, page_token: "" };
    const [rows, token] = await fetchPage(request, signal);
    if (token) setLong(true);
    return token ? undefined : { rows, next_page_token: "" };
  }
  /** @param {AbortSignal} signal */
  async function loadPage(signal) {
    if (filter) await new Promise((resolve) => setTimeout(resolve, TYPING_MS));
    const page = { rows: /** @type {T[]} */ ([]), next_page_token: paging.page_token };
    // A search returns an empty page for each part of the names that has no match.
    do {
      const request = {
        ...paging,
        ...rankedBy(order),
        name_contains: filter.trim(),
        page_token: page.next_page_token,
      };
      [page.rows, page.next_page_token] = await fetchPage(request, signal);
    } while (page.next_page_token && !page.rows.length);
    return page;
  }
  const inputs = isLong ? [filter, order, paging.page_token] : [];
  const query = useQuery(inputs, isLong ? loadPage : loadAll, SLOW_MS);
  const rows = query.data?.rows ?? [];
  // A ranked page may lack the entries whose figures are unknown, so its rows cannot tell.
  const leaderless = useQuery(
    isLong && order !== "name" ? [order] : null,
    async (signal) =>
      (await admin("GetStatistics", { max_items: 1 }, signal)).totals.leaderless_partitions,
    NORMAL_MS,
  ).data;

  /** @param {{currentTarget: HTMLInputElement}} event */
  const onInput = (event) => setParams({ q: event.currentTarget.value, after: "" });
  /** @param {Error | undefined} error
   * @param {() => Content} table */
  function show(error, table) {
    const state = { data: query.data, error: query.error ?? error };
    if (!isLong) return loaded(state, table);
    return [
      html`<div class="toolbar">
        <input type="search" placeholder="Search" aria-label="Search ${noun}s" value=${filter} onInput=${onInput} />
        ${segmented("Order", ORDERS, order, (next) => setParams({ by: next, after: "" }))}
      </div>`,
      leaderless
        ? notice("warning", "The order may be wrong, because some partitions have no leader.")
        : undefined,
      loaded(state, (page) => [
        rows.length || !filter ? table() : empty("search", "Nothing matches the search"),
        controls(page),
      ]),
    ];
  }
  const extent = isLong
    ? `Up to ${count(paging.page_size)} ${noun}s at a time, by ${order}`
    : query.data && plural(rows.length, noun);
  return {
    rows,
    isLong,
    show,
    summary: extent && html`<span>${extent}</span>`,
  };
}

/** @param {string} order */
function rankedBy(order) {
  if (order === "name") return {};
  return { order: /** @type {Api.ListOrder} */ (`LIST_ORDER_${order.toUpperCase()}`) };
}
