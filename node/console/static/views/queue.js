// Shows one named queue. A replicated one has the tabs of its subscription.

import { controlButtons, controlsNotice } from "../actions/delivery-controls.js";
import { createBinding, publishMessage } from "../actions/exchanges.js";
import { publishRecord } from "../actions/publish.js";
import { editQueue, editStream } from "../actions/queue-edits.js";
import { deleteQueue, purgeQueue, QUEUE_FIELDS } from "../actions/queues.js";
import { seekSubscription } from "../actions/seek.js";
import { SUBSCRIPTION_FIELDS } from "../actions/subscriptions.js";
import { accountCard } from "../components/account.js";
import { effectiveSettings } from "../components/effective-settings.js";
import { countOrUnknown, figure } from "../components/figures.js";
import {
  badge,
  button,
  card,
  facts,
  knownTab,
  link,
  Page,
  tabs,
  tiles,
} from "../components/page.js";
import { settingsTable } from "../components/settings.js";
import { empty, loaded, notice } from "../components/states.js";
import { subscriptionStatus } from "../components/status.js";
import { table } from "../components/table.js";
import { withheldNotice } from "../components/withheld.js";
import { ApiError, routing } from "../lib/api.js";
import { duration, exactQuantity, plural, qualifiedName, relative } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { href, queueHref, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { latest, subscriptionIn, useSamples } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { ConsumerTable } from "./connection-consumers.js";
import { eventsOf } from "./events.js";
import { Bindings } from "./routing.js";
import {
  deadLetterNote,
  subscriptionCharts,
  subscriptionProblemList,
  subscriptionTab,
  useSubscription,
} from "./subscription.js";

const BASIC_TABS = {
  summary: "Summary",
  bindings: "Bindings",
  events: "Events",
  settings: "Settings",
};
const REPLICATED_TABS = {
  summary: "Summary",
  records: "Messages",
  consumers: "Consumers",
  leases: "Leases",
  bindings: "Bindings",
  partitions: "Partitions",
  events: "Events",
  settings: "Settings",
};
const PARENTS = [["Queues", href(["queues"])]];

/** @param {{namespace: string, name: string, tab?: string}} props */
export function Queue({ namespace, name, tab }) {
  /** Unlike GetQueue, the list answers without a partition leader.
   * @param {AbortSignal} signal */
  async function load(signal) {
    const request = { namespace, names: [name], page_size: 1, with_counts: true };
    const [first] = (await routing("ListQueues", request, signal)).queues;
    if (first?.name === name) return first;
    // This call tells a missing queue from a forbidden one.
    const { queue } = await routing("GetQueue", { namespace, name }, signal);
    if (queue) return queue;
    throw new ApiError({ reason: "SUBSCRIPTION_NOT_FOUND", message: `There is no queue ${name}.` });
  }
  const query = useQuery([namespace, name], load, NORMAL_MS);
  if (!query.data) {
    const isMissing = query.error instanceof ApiError && query.error.reason.endsWith("NOT_FOUND");
    return html`<${Page} title=${qualifiedName({ namespace, name })} parents=${PARENTS}>
      ${loaded(query, () => null)}${isMissing && events({ namespace, name })}
    <//>`;
  }
  return html`<${viewOf(query.data)} queue=${query.data} query=${query} tab=${tab} />`;
}

/** @param {Api.QueueInfo} queue */
function viewOf({ topic, member_queues, config }) {
  if (config?.stream) return Stream;
  if (member_queues.length) return WithMembers;
  return topic ? Replicated : Exclusive;
}

/** @typedef {{queue: Api.QueueInfo, query: import("../lib/query.js").Query<Api.QueueInfo>, tab?: string}} Props */

/** @param {Props} props */
function Replicated({ queue, query, tab: wanted }) {
  const { topic, subscription: name } = queue;
  const tab = knownTab(REPLICATED_TABS, wanted);
  const subscription = useSubscription(topic, name);
  const samples = useSamples(topic);
  const sums = samples.data && subscriptionIn(latest(samples.data), topic, name);
  const figures = samples.data && latest(samples.data).topics[0];
  const [info, allowed] = [subscription.data, can("ADMIN", topic, name)];
  const actions = [
    (figures?.is_dead_letter_topic || figures?.is_delay_target) &&
      html`<a class="button" href=${href(["dead-letters", topic])}>Dead letters</a>`,
    info && controlButtons(info, qualifiedName(queue), allowed),
    info && button("Edit", () => editQueue(queue, info), { allowed }),
    info && button("Seek", () => seekSubscription(info), { allowed }),
    removals(queue, can("CONSUME", topic, name), allowed),
    amqpPublishing(queue),
    button("Publish", () => publishRecord(topic), {
      kind: "primary",
      allowed: can("PRODUCE", topic),
    }),
  ];
  const placement = queue.shared ? "shares a Raft group" : "is dedicated";
  const summary = html`A replicated queue, stored in ${link(topicHref(topic), "its topic")}, which ${placement}. ${info && deadLetterNote(info)}`;
  const oldest = figure(sums, sums?.oldest_unsettled_ms || undefined, duration);
  /** @type {Record<string, (it: Api.SubscriptionInfo) => import("../lib/ui.js").Content>} */
  const contents = {
    summary: (it) => [
      samples.data && subscriptionProblemList(samples.data, it),
      counts(queue, [
        { label: "Delayed", value: countOrUnknown(queue.delayed_messages) },
        { label: "Oldest unsettled", value: oldest },
      ]),
      loaded(samples, (all) => subscriptionCharts(all, it)),
    ],
    bindings: () => bindings(queue),
    events: () => events(queue),
    settings: (it) => [
      settings(queue),
      card("Delivery", settingsTable(SUBSCRIPTION_FIELDS, it.config)),
    ],
  };
  return html`<${Page} title=${qualifiedName(queue)} parents=${PARENTS} summary=${summary} actions=${actions}
    badges=${sums && subscriptionStatus(sums)}>
    ${queue.read_only_reason && notice("info", `${queue.read_only_reason}.`)}
    ${queue.protected_by && notice("info", `This queue is protected by ${queue.protected_by}.`)}
    ${controlsNotice(queue.controls)}
    ${withheldNotice(samples.data)}
    ${tabs(REPLICATED_TABS, tab, (id) => queueHref(queue, id))}
    ${loaded({ data: info, error: subscription.error ?? query.error }, (it) => contents[tab]?.(it) ?? subscriptionTab(tab, it))}
  <//>`;
}

/** Shows an ActiveMQ subscriber whose messages are in other queues.
 * @param {Props} props */
function WithMembers({ queue, query }) {
  const { namespace, topic, subscription } = queue;
  const actions = removals(queue, can("CONSUME", "*"), can("ADMIN", topic, subscription));
  const summary = "Its messages wait in one queue for each topic. The counts are their sums.";
  const members = table({
    label: "Member queues",
    rows: queue.member_queues,
    id: (name) => name,
    search: (name) => name,
    columns: [
      { label: "Queue", kind: "wide", cell: (name) => link(queueHref({ namespace, name }), name) },
    ],
  });
  return html`<${Page} title=${qualifiedName(queue)} parents=${PARENTS} summary=${summary} actions=${actions}>
    ${loaded(query, () => [
      counts(queue, [{ label: "Delayed", value: countOrUnknown(queue.delayed_messages) }]),
      card("Member queues", members),
    ])}
  <//>`;
}

/** @param {Props} props */
function Stream({ queue, query, tab: wanted }) {
  const { namespace, name, topic } = queue;
  const tab = knownTab(BASIC_TABS, wanted);
  const actions = [
    button("Edit", () => editStream(queue), { allowed: can("ADMIN", topic) }),
    button("Delete", () => deleteQueue(queue), {
      kind: "destructive",
      allowed: can("ADMIN", topic),
    }),
    amqpPublishing(queue),
    button("Publish", () => publishRecord(topic), {
      kind: "primary",
      allowed: can("PRODUCE", topic),
    }),
  ];
  const summary = html`Its ${link(topicHref(topic, "records"), "messages")} stay in ${link(topicHref(topic), "its topic")} after they are delivered.`;
  const retention = () => effectiveSettings({ namespace, queue: name });
  const content = { bindings, events, settings: retention }[tab] ?? streamSummary;
  return html`<${Page} title=${qualifiedName(queue)} parents=${PARENTS} summary=${summary}
    badges=${badge("neutral", "Stream")} actions=${actions}>
    ${queue.read_only_reason && notice("info", `${queue.read_only_reason}.`)}
    ${queue.protected_by && notice("info", `This queue is protected by ${queue.protected_by}.`)}
    ${tabs(BASIC_TABS, tab, (id) => queueHref(queue, id))}${loaded(query, content)}
  <//>`;
}

/** @param {Api.QueueInfo} queue */
function streamSummary(queue) {
  const filter = { namespace: queue.namespace, queue: queue.name };
  const none = empty("queues", "No AMQP, JMS or STOMP client consumes it");
  return [
    tiles([
      { label: "Messages", value: countOrUnknown(queue.ready_messages) },
      { label: "Consumers", value: countOrUnknown(queue.consumers) },
    ]),
    card("Consumers", html`<${ConsumerTable} filter=${filter} empty=${none} />`),
  ];
}

/** @param {Props} props */
function Exclusive({ queue, query, tab: wanted }) {
  const { exclusive_node_id: nodeId = 0 } = queue;
  const tab = knownTab(BASIC_TABS, wanted);
  // The node decides about names that ACL entries have in their escaped form.
  const allowed = can("ADMIN", "*");
  const summary = html`It belongs to one connection to ${link(href(["nodes", nodeId]), `node ${nodeId}`)}, and ends with it.`;
  const content = { bindings, events, settings }[tab] ?? exclusiveSummary;
  return html`<${Page} title=${qualifiedName(queue)} parents=${PARENTS} summary=${summary}
    badges=${badge("neutral", "Exclusive")} actions=${removals(queue, allowed, allowed)}>
    ${tabs(BASIC_TABS, tab, (id) => queueHref(queue, id))}${loaded(query, content)}
  <//>`;
}

/** @param {Api.QueueInfo} queue */
function exclusiveSummary(queue) {
  const filter = { namespace: queue.namespace, queue: queue.name };
  const none = empty("queues", "Its connection does not consume it");
  return [
    counts(queue, []),
    card("Consumers", html`<${ConsumerTable} filter=${filter} empty=${none} />`),
  ];
}

/** @param {Api.QueueInfo} queue */
function amqpPublishing({ namespace, name, topic }) {
  const publish = () => publishMessage({ namespace, name: "" }, name);
  return button("Publish with properties", publish, { allowed: can("PRODUCE", topic) });
}

/** @param {Api.QueueInfo} queue
 * @param {boolean} mayPurge
 * @param {boolean} mayDelete */
function removals(queue, mayPurge, mayDelete) {
  return [
    button("Purge", () => purgeQueue(queue), { kind: "destructive", allowed: mayPurge }),
    button("Delete", () => deleteQueue(queue), { kind: "destructive", allowed: mayDelete }),
  ];
}

/** @param {Api.QueueInfo} queue
 * @param {Parameters<typeof tiles>[0]} more */
function counts(queue, more) {
  const { refused_messages: refused, last_refusal: reason = "", last_refused_at_ms: at } = queue;
  const { ready_messages: ready, delayed_messages: delayed = 0 } = queue;
  const backlog = ready === undefined ? undefined : ready + delayed;
  return [
    refused
      ? notice(
          "warning",
          `It has refused ${plural(refused, "message")}, the last ${relative(at)}: ${readable(reason)}`,
        )
      : undefined,
    tiles([
      { label: "Backlog", value: countOrUnknown(backlog) },
      { label: "Leased", value: countOrUnknown(queue.unacknowledged_messages) },
      { label: "Consumers", value: countOrUnknown(queue.consumers) },
      ...more,
    ]),
    accountCard(queue.account, queue.topic, queue.subscription),
  ];
}

/** @param {Api.QueueInfo} queue */
function bindings({ namespace, name, topic }) {
  const create = button("Create binding", () => createBinding({ namespace, destination: name }), {
    kind: "small",
    allowed: can("CONSUME", "*"),
  });
  const list = html`<${Bindings} namespace=${namespace} queue=${name} />`;
  return card("Bindings", list, topic && create);
}

/** @param {{namespace: string, name: string}} queue */
function events({ namespace, name }) {
  return eventsOf({ namespace, queue: name });
}

/** Lists the settings in effect, and the queue's own that differ from the defaults.
 * @param {Api.QueueInfo} queue */
function settings({ namespace, name: queue, config, policy }) {
  if (!config) return notice("warning", "The settings are unknown: the node does not answer.");
  const entries = QUEUE_FIELDS.map(({ name, label, type, options }) => {
    /** An empty selector is no selector, whereas an empty exchange or routing key is a name.
     * @param {any} value */
    const isSet = (value) =>
      ![undefined, false, name === "selector" ? "" : "QUEUE_OVERFLOW_UNSPECIFIED"].includes(value);
    const blank = name === "dead_letter_exchange" ? "The default exchange" : "Empty";
    const key = /** @type {keyof Api.QueueConfig} */ (name);
    const origin = isSet(policy?.[key]) ? " (policy)" : "";
    /** @type {any} */
    const value = (origin ? policy : config)?.[key];
    if (type === "switch") return [label, value ? "Yes" : "No"];
    if (!isSet(value)) return [label, ""];
    const isQuantity = type === "size" || type === "duration";
    const text = isQuantity ? exactQuantity(value, type) : (options?.[value] ?? value);
    return [label, `${text === "" ? blank : text}${origin}`];
  });
  entries.push(["Declared arguments", config.arguments_json ?? ""]);
  return [
    effectiveSettings({ namespace, queue }),
    card("Queue settings", facts(Object.fromEntries(entries))),
  ];
}
