// Shows one connection of a client, with its channels and consumers.

import { closeButton } from "../actions/connections.js";
import { card, code, facts, link, Page, tiles, when } from "../components/page.js";
import { empty, loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { admin } from "../lib/api.js";
import { addressOf, protocolName } from "../lib/connections.js";
import { count, exactQuantity, NONE, rate, size } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { href, navigate } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { ConsumerTable, stateBadge } from "./connection-consumers.js";

const LIST = href(["connections"]);
const WITH_HEARTBEATS = ["amqp", "mqtt", "openwire", "stomp"];

/** @param {number | null | undefined} prefetch */
const limit = (prefetch) => (prefetch ? count(prefetch) : "No limit");

/** @type {import("../components/table.js").Column<Api.ChannelInfo>[]} */
const CHANNEL_COLUMNS = [
  { label: "Channel", cell: (it) => it.number, sort: (it) => it.number },
  {
    label: "Publishing",
    cell: (it) => (it.is_confirming ? "Confirms" : it.is_transactional ? "Transactions" : NONE),
  },
  numeric("Consumers", (it) => it.consumer_count),
  numeric("Prefetch", (it) => it.consumer_prefetch, limit),
  numeric("Shared prefetch", (it) => it.channel_prefetch, limit),
  numeric("Leased", (it) => it.held_messages),
];

/** @param {Api.ConnectionInfo} connection */
function figures({ held_messages, rates, totals }) {
  /** @param {"published_messages" | "delivered_messages"} field */
  const messages = (field) => ({
    value: rate(rates[field]),
    note: `${count(totals[field])} in all`,
  });
  /** @param {"received_bytes" | "sent_bytes"} field */
  const bytes = (field) => ({
    value: `${size(Math.round(rates[field]))}/s`,
    note: `${size(totals[field])} in all`,
  });
  return tiles([
    { label: "Leased", value: count(held_messages), note: "Delivered and not settled" },
    { label: "Published", ...messages("published_messages") },
    { label: "Delivered", ...messages("delivered_messages") },
    { label: "From the client", ...bytes("received_bytes") },
    { label: "To the client", ...bytes("sent_bytes") },
  ]);
}

/** @param {Api.ConnectionInfo} it */
function details(it) {
  const heartbeat = it.heartbeat_ms ? exactQuantity(it.heartbeat_ms, "duration") : "Off";
  return facts({
    Id: code(it.connection_id),
    Protocol: `${protocolName(it)}${it.is_encrypted ? " with TLS" : ""}`,
    Node: link(href(["nodes", it.node_id]), `Node ${it.node_id}`),
    User: it.user,
    "Deliveries wait because": it.wait_reason,
    "Client name": it.client_name,
    "Container id": it.container_id,
    Library: it.client_library,
    Namespace: readable(it.namespace),
    Connected: when(it.connected_at_ms),
    Heartbeat: WITH_HEARTBEATS.includes(it.protocol) ? heartbeat : "",
  });
}

/** @param {{id: string}} props */
export function ConnectionView({ id }) {
  const named = { connection_id: id };
  const query = useQuery([id], (signal) => admin("DescribeConnection", named, signal), NORMAL_MS);
  const parents = [["Connections", LIST]];
  const connection = query.data?.connection;
  if (!connection) {
    return html`<${Page} title="Connection ${id}" parents=${parents}>${card(
      "",
      loaded(query, () => null),
    )}<//>`;
  }
  const actions = closeButton(connection, {
    label: "Close connection",
    kind: "",
    onClosed: () => navigate(LIST),
  });
  const none = empty("subscriptions", "This connection has no consumers");
  return html`<${Page} title=${addressOf(connection)} parents=${parents} badges=${stateBadge(connection)}
    summary=${connection.client_name} actions=${actions}>
    ${loaded(query, ({ channels }) => [
      figures(connection),
      card("Consumers", html`<${ConsumerTable} filter=${named} empty=${none} />`),
      channels.length > 0 &&
        card(
          "Channels",
          table({
            label: "Channels",
            rows: channels,
            id: (it) => it.number,
            columns: CHANNEL_COLUMNS,
          }),
        ),
      card("Details", details(connection)),
    ])}
  <//>`;
}
