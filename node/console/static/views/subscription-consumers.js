// Lists the consumers of a subscription, their sessions and the leases that they hold.

import { QUEUE } from "../actions/subscriptions.js";
import { openForm } from "../components/form.js";
import { badge, button, card, code, link } from "../components/page.js";
import { empty, loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { admin } from "../lib/api.js";
import { commandWord, count, duration, NONE, plural } from "../lib/format.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { subscriptionHref, traceHref, useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { sum } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { ConsumerTable } from "./connection-consumers.js";

const LISTED_PARTITIONS_MAX = 8;
/** @type {import("../components/table.js").Column<Api.SessionInfo>} */
const SELECTOR = {
  label: "Selector",
  cell: (it) => html`<span class="wrapped">${it.selector || NONE}</span>`,
};
/** @type {import("../components/table.js").Column<Api.SessionInfo>} */
const GROUPS = numeric("Groups", (it) => it.message_groups);

/** @param {{subscription: Api.SubscriptionInfo}} props */
export function Consumers({ subscription }) {
  const { topic, name } = subscription;
  const none = empty(
    "subscriptions",
    "No consumers are connected",
    html`To try it, run ${code(`quorumq consume ${commandWord(topic)} ${commandWord(name)}`)}.`,
  );
  return [
    card("", html`<${ConsumerTable} filter=${{ topic, subscription: name }} empty=${none} />`),
    html`<${Sessions} subscription=${subscription} />`,
  ];
}

/** A Redis consumer also loses its node if it stays connected but stops reading. The session of a
 * pull, which has no timeout, only holds leases and never has a node.
 * @param {Api.SessionInfo} session */
function absence({ session_id, session_timeout_ms }) {
  if (session_id.startsWith("redis:")) return badge("warning", "Not reading");
  return session_timeout_ms ? badge("warning", "Disconnected") : NONE;
}

/** A session outlives its connection, and the AMQP, JMS and STOMP consumers of a node share one.
 * @param {{subscription: Api.SubscriptionInfo}} props */
function Sessions({ subscription: { topic, name, subscription_id, config } }) {
  const target = { topic, subscription: name, subscription_id };
  const { paging, controls } = useTokenPage();
  const query = useQuery(
    [target, paging],
    (signal) => admin("ListSessions", { ...target, ...paging }, signal),
    NORMAL_MS,
  );
  /** @param {Api.SessionInfo} session */
  const disconnect = ({ session_id, consumer_name }) =>
    openForm({
      title: `Disconnect ${consumer_name || session_id}`,
      explanation:
        "The session ends, and its records go to other consumers even if they are still being processed. This does not count as a failure. Clients of AMQP, JMS, STOMP, MQTT, Kafka and Redis lose their whole connection, and several of them can share one session. Most clients connect again.",
      submit: "Disconnect",
      danger: true,
      async run() {
        const { released_records } = await admin("KickSession", { ...target, session_id });
        return `Ended the session and released ${plural(released_records, "record")}.`;
      },
    });
  return card(
    "Sessions",
    loaded(query, (page) => [
      table({
        label: "Sessions",
        rows: page.sessions,
        id: (it) => it.session_id,
        empty: empty(
          "waiting",
          "No sessions",
          "A session holds the leases or partitions of consumers.",
        ),
        columns: [
          {
            label: "Consumer",
            cell: (it) => html`<span class="wrapped">${it.consumer_name || NONE}</span>`,
            sort: (it) => it.consumer_name,
          },
          ...(page.sessions.some((it) => it.selector) ? [SELECTOR] : []),
          ...(config.message_groups ? [GROUPS] : []),
          { label: "Session", cell: (it) => code(it.session_id) },
          {
            label: "Connected to",
            cell: (it) => (it.node_id ? `Node ${it.node_id}` : absence(it)),
          },
          {
            label: "Partitions",
            cell: ({ partitions }) =>
              partitions.length > LISTED_PARTITIONS_MAX
                ? plural(partitions.length, "partition")
                : partitions.join(", ") || NONE,
          },
          {
            label: "Leased",
            kind: "number",
            cell: (it) =>
              config.kind === QUEUE
                ? link(
                    subscriptionHref(topic, name, "leases", { session: it.session_id }),
                    count(it.leased_records),
                  )
                : NONE,
            sort: (it) => it.leased_records,
          },
          numeric("Silent for", (it) => it.silent_ms, duration),
          {
            label: "Actions",
            kind: "actions",
            cell: (it) =>
              button("Disconnect", () => disconnect(it), {
                kind: "small destructive",
                allowed: can("ADMIN", topic, name),
              }),
          },
        ],
      }),
      controls(page),
    ]),
  );
}

/** @param {{subscription: Api.SubscriptionInfo}} props */
export function Leases({ subscription: { topic, name, subscription_id } }) {
  const target = { topic, subscription: name, subscription_id };
  const session_id = useRoute().params.session ?? "";
  const { paging, controls } = useTokenPage();
  const body = { ...target, session_id, ...paging };
  const query = useQuery([body], (signal) => admin("ListLeases", body, signal), NORMAL_MS);
  /** @param {Api.LeaseInfo} lease */
  const release = ({ partition, lease_id }) =>
    openForm({
      title: `Release lease ${lease_id}`,
      explanation:
        "Its records are delivered again at once, even if their consumer is still processing them. This does not count as a failure.",
      submit: "Release",
      danger: true,
      async run() {
        const { released_records } = await admin("ReleaseLeases", {
          ...target,
          leases: [{ partition, lease_id }],
        });
        return `Released ${plural(released_records, "record")}.`;
      },
    });
  return card(
    "",
    loaded(query, (page) => [
      table({
        label: "Leases",
        rows: page.leases,
        id: (it) => `${it.partition} ${it.lease_id}`,
        tools:
          session_id &&
          html`<span>Session ${code(session_id)}</span>${link(subscriptionHref(topic, name, "leases"), "Show all")}`,
        empty: empty(
          "waiting",
          "No leases",
          "A lease lasts from the delivery of records until their consumer settles them.",
        ),
        columns: [
          {
            label: "First record",
            cell: ({ partition, ranges: [range] }) =>
              range &&
              link(
                traceHref(topic, { partition, offset: range.first }),
                `${partition}:${range.first}`,
              ),
          },
          { label: "Session", cell: (it) => code(it.session_id) },
          numeric("Records", (/** @type {Api.LeaseInfo} */ it) =>
            sum(it.ranges.map((range) => range.last - range.first + 1)),
          ),
          numeric("Failed attempts", (/** @type {Api.LeaseInfo} */ it) =>
            it.ranges.reduce((most, range) => Math.max(most, range.failed_attempts), 0),
          ),
          {
            label: "Expires",
            cell: (it) =>
              it.remaining_ms === undefined
                ? "With the session"
                : `in ${duration(it.remaining_ms)}`,
          },
          {
            label: "Actions",
            kind: "actions",
            cell: (it) =>
              button("Release", () => release(it), {
                kind: "small",
                allowed: can("ADMIN", topic, name),
              }),
          },
        ],
      }),
      controls(page),
    ]),
  );
}
