// Lists the named queues of all namespaces.

import { createQueue } from "../actions/queues.js";
import { countOrUnknown, figureColumn, topicColumns } from "../components/figures.js";
import { useListing } from "../components/listing.js";
import { badge, button, card, link, Page } from "../components/page.js";
import { empty } from "../components/states.js";
import { subscriptionStatus } from "../components/status.js";
import { numeric, table, unsortable } from "../components/table.js";
import { routing } from "../lib/api.js";
import { duration, NONE, qualifiedName, rate, shortName } from "../lib/format.js";
import { useListStatistics } from "../lib/listing.js";
import { readable } from "../lib/names.js";
import { exchangeHref, href, queueHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @import { Column } from "../components/table.js" */

export function Queues() {
  const listing = useListing("queue", async (request, signal) => {
    const page = await routing("ListQueues", { all_namespaces: true, ...request }, signal);
    return [page.queues, page.next_page_token];
  });
  const { rows, isLong } = listing;
  const byName = new Map(rows.map((it) => [`${it.namespace}/${it.name}`, it]));
  /** @param {Api.QueueInfo} it */
  const partsOf = (it) => [
    it,
    // A member on another page has no figures, which makes the sums partial.
    ...it.member_queues.map(
      (name) => byName.get(`${it.namespace}/${name}`) ?? { ...it, topic: "" },
    ),
  ];
  const statistics = useListStatistics(
    listing,
    rows.flatMap((it) => it.topic || []),
  );
  const columns = columnsOf(statistics.data, partsOf);
  const create = button("Create queue", createQueue, {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  return html`<${Page} title="Queues" summary=${listing.summary} actions=${create}>
    ${card(
      "",
      listing.show(statistics.error, () =>
        table({
          label: "Queues",
          rows,
          id: (it) => `${it.namespace}/${it.name}`,
          search: isLong ? undefined : qualifiedName,
          columns: isLong ? unsortable(columns) : columns,
          empty: empty(
            "queues",
            "No queues to show",
            "The queues of AMQP, JMS, STOMP and SQS clients appear here, and those that you create.",
          ),
        }),
      ),
    )}
  <//>`;
}

/** @type {(one?: number, other?: number) => number | undefined} */
const plus = (one, other) => (one === undefined || other === undefined ? undefined : one + other);

/** Adds the figures of a member queue to those of its subscriber.
 * @param {Api.SubscriptionStatistics | undefined} sum
 * @param {Api.SubscriptionStatistics | undefined} member */
function withMember(sum, member) {
  if (!sum || !member) return sum && { ...sum, is_partial: true };
  return {
    ...sum,
    is_partial: sum.is_partial || member.is_partial,
    backlog_records: sum.backlog_records + member.backlog_records,
    leased_records: sum.leased_records + member.leased_records,
    delayed_records: sum.delayed_records + member.delayed_records,
    failing_records: sum.failing_records + member.failing_records,
    removed_records: sum.removed_records + member.removed_records,
    last_removed_at_ms: Math.max(sum.last_removed_at_ms, member.last_removed_at_ms),
    polled_partitions: sum.polled_partitions + member.polled_partitions,
    received_per_s: plus(sum.received_per_s, member.received_per_s),
    acknowledged_per_s: plus(sum.acknowledged_per_s, member.acknowledged_per_s),
    consumers: Math.max(sum.consumers, member.consumers),
    oldest_unsettled_ms: Math.max(sum.oldest_unsettled_ms, member.oldest_unsettled_ms),
  };
}

/** @param {Api.GetStatisticsResponse | undefined} statistics
 * @param {(queue: Api.QueueInfo) => Api.QueueInfo[]} partsOf Returns a queue and its members.
 * @returns {Column<Api.QueueInfo>[]} */
function columnsOf(statistics, partsOf) {
  const byName = new Map(statistics?.subscriptions.map((it) => [`${it.topic} ${it.name}`, it]));
  /** @param {Api.QueueInfo} it */
  const sums = (it) =>
    partsOf(it)
      .map((part) => byName.get(`${part.topic} ${part.subscription}`))
      .reduce(withMember);
  /** An exclusive queue has no statistics, and is always listed with its counts.
   * @param {string} label
   * @param {(it: Api.SubscriptionStatistics) => number} replicated
   * @param {(it: Api.QueueInfo) => number | undefined} exclusive
   * @returns {Column<Api.QueueInfo>} */
  function counted(label, replicated, exclusive) {
    const own = numeric(label, exclusive, countOrUnknown);
    const summed = figureColumn(label, sums, replicated);
    return {
      ...own,
      cell: (it) => (it.config?.stream ? "" : (it.topic ? summed : own).cell(it)),
      sort: (it) => (it.topic ? summed : own).sort?.(it) ?? -1,
    };
  }
  const [stored, appended] = topicColumns(
    statistics?.topics,
    (/** @type {Api.QueueInfo} */ it) => it.topic,
  );
  const received = figureColumn("In", sums, (it) => it.received_per_s, rate);
  /** @param {Api.QueueInfo} it */
  const incoming = (it) => (it.config?.stream ? appended : received);
  return [
    {
      label: "Queue",
      kind: "wide",
      cell: (it) =>
        html`${link(queueHref(it), nameWithNamespace(it))} ${it.read_only_reason && badge("info", "Read-only")} ${it.protected_by && badge("neutral", "Protected")}`,
      sort: qualifiedName,
    },
    counted(
      "Backlog",
      (it) => it.backlog_records,
      (it) => it.ready_messages,
    ),
    {
      label: "Status",
      cell(it) {
        if (!it.topic) return badge("neutral", `Exclusive, node ${it.exclusive_node_id}`);
        return it.config?.stream ? badge("neutral", "Stream") : subscriptionStatus(sums(it));
      },
    },
    counted(
      "Leased",
      (it) => it.leased_records,
      (it) => it.unacknowledged_messages,
    ),
    counted(
      "Consumers",
      (it) => it.consumers,
      (it) => it.consumers,
    ),
    {
      ...received,
      cell: (it) => incoming(it).cell(it),
      sort: (it) => incoming(it).sort?.(it) ?? -1,
    },
    figureColumn("Out", sums, (it) => it.acknowledged_per_s, rate),
    numeric("Refused", (it) => it.refused_messages ?? 0),
    figureColumn("Oldest", sums, (it) => it.oldest_unsettled_ms || undefined, duration),
    stored,
    { label: "Type", cell: typeOf, sort: typeOf },
    { label: "Policy", cell: policyLinks, sort: (it) => it.policy_name || it.operator_policy_name },
    {
      label: "Dead letters to",
      cell(it) {
        const target = deadLetterTarget(it, sums(it));
        return target ? clipped(link(target.href, target.text), target.text) : NONE;
      },
      sort: (it) => deadLetterTarget(it, sums(it))?.text ?? "",
    },
  ];
}

/** Both parts may contain slashes, so only their colours tell where the namespace ends.
 * @param {Api.QueueInfo} queue */
function nameWithNamespace({ namespace, name }) {
  if (namespace === "default") return name;
  return html`<span class="muted">${readable(namespace)}/</span>${name}`;
}

/** Returns the type that an AMQP client must declare, as RabbitMQ names it.
 * @param {Api.QueueInfo} queue */
function typeOf({ config }) {
  if (!config) return NONE;
  if (config.stream) return "stream";
  return config.shows_delivery_count ? "quorum" : "classic";
}

/** @param {import("../lib/ui.js").Content} content
 * @param {string} title */
function clipped(content, title) {
  return html`<span class="clipped" title=${title}>${content}</span>`;
}

/** @param {Api.QueueInfo} queue */
function policyLinks({ policy_name: policy, operator_policy_name: operator }) {
  /** @type {(name: string, text: string) => import("../lib/ui.js").Content} */
  const named = (name, text) => name && clipped(link(href(["policies"], { q: name }), text), text);
  if (!policy && !operator) return NONE;
  return [named(policy, policy), named(operator, `${operator} (operator)`)];
}

/** Returns where dead letters go, from what the list has already loaded.
 * @param {Api.QueueInfo} queue
 * @param {Api.SubscriptionStatistics | undefined} statistics */
function deadLetterTarget(queue, statistics) {
  const { namespace, config, policy } = queue;
  /** @param {"dead_letter_exchange" | "dead_letter_routing_key"} name */
  const setting = (name) => queue[`effective_${name}`] ?? policy?.[name] ?? config?.[name];
  const [exchange, key] = [setting("dead_letter_exchange"), setting("dead_letter_routing_key")];
  if (exchange === undefined) {
    const topic = statistics?.dead_letter_topic;
    return topic ? { text: shortName(topic), href: href(["dead-letters", topic]) } : undefined;
  }
  // The default exchange routes to the queue that the key names.
  if (!exchange && key) return { text: key, href: queueHref({ namespace, name: key }) };
  const text = `${exchange || "(default exchange)"}${key ? `, key ${key}` : ""}`;
  return { text, href: exchangeHref({ namespace, name: exchange }) };
}
