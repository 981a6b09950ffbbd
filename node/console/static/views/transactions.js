// Lists the open transactions, and shows one of them with its partitions.

import { abortButton } from "../actions/transactions.js";
import { badge, card, code, facts, link, Page, when } from "../components/page.js";
import { QueryForm } from "../components/query-form.js";
import { empty, loaded, notice } from "../components/states.js";
import { numeric, table, unsortable } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { transactionLink } from "../components/withheld.js";
import { ApiError, transactions } from "../lib/api.js";
import {
  duration,
  enumLabel,
  exactQuantity,
  NONE,
  plural,
  qualifiedName,
  shortName,
} from "../lib/format.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { href, navigate, topicHref, useRoute } from "../lib/router.js";
import { html } from "../lib/ui.js";

const OPEN = "TRANSACTION_STATE_OPEN";
const LIST = href(["transactions"]);

/** @param {Api.TransactionInfo} it */
const stateBadge = (it) => badge(it.state === OPEN ? "info" : "warning", enumLabel(it.state));

/** @param {Api.TransactionInfo} it */
const nameOf = ({ namespace, transactional_id: name }) =>
  name && qualifiedName({ namespace, name });

/** @type {import("../components/table.js").Column<Api.TransactionInfo>[]} */
const COLUMNS = [
  { label: "Transaction", cell: (it) => transactionLink(it.transaction_id) },
  { label: "Transactional id", kind: "wide", cell: (it) => nameOf(it) || NONE },
  { label: "State", cell: stateBadge },
  { label: "Began", cell: (it) => when(it.started_at_ms) },
  { label: "Timeout", cell: (it) => exactQuantity(it.timeout_ms, "duration") },
  numeric("Partitions", (it) => it.participant_count),
  { label: "Principal", cell: (it) => it.principal || NONE },
  {
    label: "Actions",
    kind: "actions",
    cell: (it) => it.state === OPEN && abortButton(it.transaction_id),
  },
];

export function Transactions() {
  const { prefix = "", older = "0" } = useRoute().params;
  const { paging, controls } = useTokenPage();
  const request = { prefix, older_than_ms: Number(older) || 0, ...paging };
  const query = useQuery(
    [request],
    (signal) => transactions("ListTransactions", request, signal),
    NORMAL_MS,
  );
  const nothing =
    prefix || request.older_than_ms
      ? empty("search", "Nothing matches the filter")
      : empty("transactions", "No open transactions", "Most of them end within milliseconds.");
  return html`<${Page} title="Transactions" summary="Until a transaction ends, consumers get neither its records nor those behind them.">
    ${card("", [
      html`<${QueryForm}>
        <input type="search" name="prefix" aria-label="Filter transactions" placeholder="Start of the transactional id" defaultValue=${prefix} />
        <select name="older" aria-label="Age">
          ${[0, 10_000, 60_000, 600_000].map((ms) => html`<option value=${ms} selected=${ms === request.older_than_ms}>${ms ? `Older than ${duration(ms)}` : "Any age"}</option>`)}
        </select>
        <button type="submit">Filter</button>
      <//>`,
      loaded(query, (page) => [
        page.unavailable_coordinators > 0 &&
          notice(
            "warning",
            `The list is incomplete, because ${plural(page.unavailable_coordinators, "coordinator")} did not answer.`,
          ),
        table({
          label: "Transactions",
          rows: page.transactions,
          id: (it) => it.transaction_id,
          columns: unsortable(COLUMNS),
          empty: nothing,
        }),
        controls(page),
      ]),
    ])}
  <//>`;
}

/** @param {{id: string}} props */
export function Transaction({ id: transaction_id }) {
  /** @param {AbortSignal} signal */
  async function load(signal) {
    try {
      return (await transactions("DescribeTransaction", { transaction_id }, signal)).transaction;
    } catch (error) {
      if (error instanceof ApiError && error.reason === "TRANSACTION_NOT_FOUND") return null;
      throw error;
    }
  }
  const query = useQuery([transaction_id], load, NORMAL_MS);
  const info = query.data;
  const actions =
    info?.state === OPEN &&
    abortButton(transaction_id, { kind: "", onAborted: () => navigate(LIST) });
  const gone = empty(
    "transactions",
    "This transaction is not open",
    "It has ended, or it belongs to a principal whose transactions you may not see.",
  );
  return html`<${Page} title=${`Transaction ${transaction_id}`} parents=${[["Transactions", LIST]]}
    badges=${info && stateBadge(info)} actions=${actions}>
    ${loaded(query, (it) => (it ? details(it) : card("", gone)))}
  <//>`;
}

/** @param {Api.TransactionInfo} it */
function details(it) {
  const node = it.coordinator_node_id;
  const about = facts({
    "Transactional id": nameOf(it) && code(nameOf(it)),
    Principal: it.principal,
    Began: when(it.started_at_ms),
    Timeout: exactQuantity(it.timeout_ms, "duration"),
    "Aborted because": it.abort_reason,
    Coordinator: link(href(["nodes", node]), `Node ${node}`),
  });
  const partitions = table({
    label: "Partitions",
    rows: it.participants.map((one, index) => ({ ...one, index })),
    id: (one) => one.index,
    empty: empty("topics", "It holds back no partition", "Its client has sent nothing yet."),
    columns: [
      {
        label: "Topic",
        kind: "wide",
        cell: ({ topic }) =>
          topic ? link(topicHref(topic, "partitions"), shortName(topic)) : "Deleted or not visible",
      },
      numeric("Partition", (one) => (one.topic ? one.partition : undefined)),
    ],
  });
  return [
    it.state !== OPEN &&
      notice("warning", "Its outcome is decided, and some of its partitions have yet to learn it."),
    card("", about),
    card("Partitions", partitions),
  ];
}
