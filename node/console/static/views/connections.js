// Lists the connections of clients. The nodes filter and page them, so there may be thousands.

import { closeButton } from "../actions/connections.js";
import { card, Page } from "../components/page.js";
import { QueryForm } from "../components/query-form.js";
import { empty, loaded } from "../components/states.js";
import { numeric, table, unsortable } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { admin } from "../lib/api.js";
import { isAddress, PROTOCOLS } from "../lib/connections.js";
import { compact, count, NONE, plural } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";
import { clientCell, connectionCell, stateBadge, unlistedNodes } from "./connection-consumers.js";

/** @param {Record<string, string>} params */
function filterOf({ q = "", user = "", queue = "", protocol = "", node = "" }) {
  const search = q.trim();
  return {
    ...(isAddress(search) ? { address: search } : { text: search }),
    user,
    queue,
    protocol,
    node_id: Number.parseInt(node, 10) || 0,
  };
}

/** The inputs are uncontrolled, so that a refresh keeps what is being typed.
 * @param {Record<string, string>} params */
function filterForm(params) {
  /** @param {Event & {currentTarget: HTMLSelectElement}} event */
  const submit = (event) => event.currentTarget.form?.requestSubmit();
  /** @param {string} name
   * @param {string} label
   * @param {Record<string, string>} options */
  const choice = (name, label, options) =>
    html`<select name=${name} aria-label=${label} onChange=${submit}>
      ${Object.entries(options).map(
        ([value, text]) =>
          html`<option value=${value} selected=${value === (params[name] ?? "")}>${text}</option>`,
      )}
    </select>`;
  /** @param {string} name
   * @param {string} label
   * @param {number} size */
  const field = (name, label, size) =>
    html`<input type="text" name=${name} aria-label=${label} placeholder=${label} size=${size}
      spellcheck=${false} defaultValue=${params[name] ?? ""} />`;
  return html`<${QueryForm} key=${JSON.stringify({ ...params, after: "" })}>
    ${field("q", "Address, network or name", 24)}${field("user", "User", 8)}
    ${field("queue", "Queue", 10)}${field("node", "Node", 4)}
    ${choice("protocol", "Protocol", { "": "All protocols", ...PROTOCOLS })}
    ${choice("order", "Order", { "": "Most leased first", age: "By node and age" })}
    <button type="submit">Search</button>
  <//>`;
}

/** @type {import("../components/table.js").Column<Api.ConnectionInfo>[]} */
const COLUMNS = unsortable([
  { label: "Address", cell: connectionCell },
  { label: "Client", cell: clientCell },
  { label: "State", cell: stateBadge },
  {
    label: "Consumes",
    cell: (it) => html`<span class="wrapped">${it.sources.map(readable).join(", ") || NONE}</span>`,
  },
  numeric("Leased", (/** @type {Api.ConnectionInfo} */ it) => it.held_messages),
  numeric("In/s", (/** @type {Api.ConnectionInfo} */ it) => it.rates.published_messages, compact),
  numeric("Out/s", (/** @type {Api.ConnectionInfo} */ it) => it.rates.delivered_messages, compact),
  { label: "Actions", kind: "actions", cell: (it) => closeButton(it) },
]);

export function Connections() {
  const { params } = useRoute();
  const { paging, controls } = useTokenPage();
  const filter = filterOf(params);
  const body = { filter, most_held_first: params.order !== "age", ...paging };
  const query = useQuery([body], (signal) => admin("ListConnections", body, signal), NORMAL_MS);
  const isFiltered = Object.values(filter).some(Boolean);
  const scope = can("DESCRIBE") ? "of all protocols and nodes" : "of your own user";
  const total = query.data?.total;
  const summary =
    total === undefined
      ? `The connections ${scope}.`
      : isFiltered
        ? `${count(total)} of the connections ${scope} ${total === 1 ? "matches" : "match"}.`
        : `${plural(total, "connection")} ${scope}.`;
  return html`<${Page} title="Connections" summary=${summary}>
    ${card("", [
      filterForm(params),
      loaded(query, (page) => [
        unlistedNodes(page),
        table({
          label: "Connections",
          rows: page.connections,
          id: (it) => it.connection_id,
          columns: COLUMNS,
          empty: empty("search", isFiltered ? "No connection matches" : "No connections"),
        }),
        controls(page),
      ]),
    ])}
  <//>`;
}
