import { controlButtons, controlsNotice } from "../actions/delivery-controls.js";
import { seekSubscription } from "../actions/seek.js";
import {
  cancelRecord,
  deleteSubscription,
  editSubscription,
  purgeSubscription,
  QUEUE,
  SUBSCRIPTION_FIELDS,
} from "../actions/subscriptions.js";
import { accountCard } from "../components/account.js";
import { chart } from "../components/chart.js";
import { effectiveSettings } from "../components/effective-settings.js";
import { countOrUnknown, figure, NO_OFFSET } from "../components/figures.js";
import { overTime } from "../components/history.js";
import { badge, button, card, knownTab, link, Page, tabs, tiles } from "../components/page.js";
import { usePartitionPage } from "../components/partition-pages.js";
import { problemList } from "../components/problems.js";
import { settingsTable } from "../components/settings.js";
import { loaded } from "../components/states.js";
import { subscriptionStatus } from "../components/status.js";
import { numeric, table } from "../components/table.js";
import { withheldNotice } from "../components/withheld.js";
import { admin, listSubscriptions } from "../lib/api.js";
import {
  compact,
  duration,
  enumLabel,
  NONE,
  plural,
  rate,
  shortName,
  subscriptionName,
} from "../lib/format.js";
import { queueOf } from "../lib/names.js";
import { NORMAL_MS, SLOW_MS, useQuery } from "../lib/query.js";
import {
  href,
  queueHref,
  subscriptionHref,
  topicHref,
  traceHref,
  useRoute,
} from "../lib/router.js";
import { can, fullName } from "../lib/session.js";
import { accountRate, latest, recordedAs, subscriptionIn, useSamples } from "../lib/statistics.js";
import { html, useEffect } from "../lib/ui.js";
import { eventsOf } from "./events.js";
import { Consumers, Leases } from "./subscription-consumers.js";
import { SubscriptionRecords } from "./subscription-records.js";

/** @import { Sample } from "../lib/statistics.js" */

const QUEUE_TABS = {
  summary: "Summary",
  records: "Unsettled records",
  consumers: "Consumers",
  leases: "Leases",
  partitions: "Partitions",
  events: "Events",
  settings: "Settings",
};
const STREAM_TABS = {
  summary: "Summary",
  consumers: "Consumers",
  partitions: "Partitions",
  events: "Events",
  settings: "Settings",
};

/** Looks a subscription up in the node's catalog, which needs no partition leader.
 * @param {string} topic
 * @param {string} name */
export function useSubscription(topic, name) {
  /** @param {AbortSignal} signal */
  const load = async (signal) =>
    (await listSubscriptions(topic, signal)).find((it) => it.name === name) ??
    (await admin("DescribeSubscription", { topic, name, partitions: [0] }, signal)).subscription;
  return useQuery([topic, name], load, SLOW_MS);
}

/** @param {{topic: string, name: string, tab?: string}} props */
export function Subscription({ topic, name, tab: wanted }) {
  const { params } = useRoute();
  const query = useSubscription(topic, name);
  const samples = useSamples(topic);
  const info = query.data;
  const queue = info?.config.kind === QUEUE && queueOf(info);
  const queuePage = queue && queueHref(queue, wanted, params);
  useEffect(() => {
    if (queuePage) location.replace(queuePage);
  }, [queuePage]);
  if (queuePage) return null;
  const figures = samples.data && subscriptionIn(latest(samples.data), topic, name);
  const allowed = can("ADMIN", topic, name);
  const actions = info && [
    controlButtons(info, subscriptionName(topic, name), allowed),
    button("Edit", () => editSubscription(info), { allowed }),
    button("Seek", () => seekSubscription(info), { allowed }),
    button("Purge", () => purgeSubscription(info), { kind: "destructive", allowed }),
    button("Delete", () => deleteSubscription(info), { kind: "destructive", allowed }),
  ];
  const parents = [
    ["Subscriptions", href(["subscriptions"])],
    [shortName(topic), topicHref(topic)],
  ];
  const badges = [
    info && badge("info", enumLabel(info.config.kind ?? "")),
    figures && subscriptionStatus(figures),
  ];
  return html`<${Page} title=${subscriptionName(topic, name)} parents=${parents} badges=${badges}
    summary=${info && deadLetterNote(info)} actions=${actions}>
    ${loaded(query, (subscription) => {
      const labels = subscription.config.kind === QUEUE ? QUEUE_TABS : STREAM_TABS;
      const tab = knownTab(labels, wanted);
      return [
        controlsNotice(subscription.controls),
        withheldNotice(samples.data),
        tabs(labels, tab, (id) => subscriptionHref(topic, name, id)),
        subscriptionTab(tab, subscription) ??
          loaded(samples, (all) => [
            subscriptionProblemList(all, subscription),
            counts(figures, subscription),
            html`<${Account} topic=${topic} name=${name} />`,
            subscriptionCharts(all, subscription),
          ]),
      ];
    })}
  <//>`;
}

/** @param {{topic: string, name: string}} props */
function Account({ topic, name }) {
  /** @param {AbortSignal} signal */
  const load = (signal) => admin("DescribeSubscription", { topic, name }, signal);
  return accountCard(useQuery([topic, name], load, SLOW_MS).data?.account, topic, name);
}

/** Returns the content of any tab but the summary.
 * @param {string} tab
 * @param {Api.SubscriptionInfo} subscription */
export function subscriptionTab(tab, subscription) {
  /** @type {Record<string, () => import("../lib/ui.js").Content>} */
  const contents = {
    records: () => html`<${SubscriptionRecords} subscription=${subscription} />`,
    consumers: () => html`<${Consumers} subscription=${subscription} />`,
    leases: () => html`<${Leases} subscription=${subscription} />`,
    partitions: () => html`<${Partitions} topic=${subscription.topic} name=${subscription.name} />`,
    events: () => eventsOf({ topic: subscription.topic, subscription: subscription.name }),
    settings: () => [
      subscription.config.kind === QUEUE &&
        effectiveSettings({ topic: subscription.topic, subscription: subscription.name }),
      card("", settingsTable(SUBSCRIPTION_FIELDS, subscription.config)),
    ],
  };
  return contents[tab]?.();
}

/** @param {Api.SubscriptionInfo} subscription */
export function deadLetterNote({ config: { dead_letter_topic: name } }) {
  return (
    name &&
    html`Dead letters go to ${link(href(["dead-letters", fullName(name)]), shortName(name))}.`
  );
}

/** @param {Sample[]} samples
 * @param {Api.SubscriptionInfo} subscription */
export function subscriptionProblemList(samples, { topic, name }) {
  const sample = latest(samples);
  const problems = sample.problems.filter((it) => it.topic === topic && it.subscription === name);
  const here = subscriptionHref(topic, name);
  return problems.length > 0 && card("", problemList(problems, sample, here));
}

/** @param {Api.SubscriptionStatistics | undefined} it
 * @param {Api.SubscriptionInfo} subscription */
function counts(it, { config }) {
  const ofQueue = [
    { label: "Leased", value: figure(it, it?.leased_records) },
    { label: "Delayed", value: figure(it, it?.delayed_records) },
    { label: "Given up so far", value: figure(it, it?.given_up_records) },
  ];
  return tiles([
    { label: "Backlog", value: it?.has_no_offsets ? NO_OFFSET : figure(it, it?.backlog_records) },
    ...(config.kind === QUEUE ? ofQueue : []),
    { label: "Consumers", value: figure(it, it?.consumers) },
    {
      label: "Oldest unsettled",
      value: figure(it, it?.oldest_unsettled_ms || undefined, duration),
    },
  ]);
}

/** @param {Sample[]} samples
 * @param {Api.SubscriptionInfo} subscription */
export function subscriptionCharts(samples, { topic, name, config }) {
  /** @param {"backlog_records" | "leased_records" | "failing_records" | "oldest_unsettled_ms"} field
   * @returns {import("../lib/statistics.js").Measure} */
  const of = (field) =>
    recordedAs(field, (sample) => {
      const it = subscriptionIn(sample, topic, name);
      return it && !it.is_partial ? it[field] : null;
    });
  const measures = {
    Backlog: of("backlog_records"),
    ...(config.kind === QUEUE && { Leased: of("leased_records"), Failing: of("failing_records") }),
  };
  const rates = {
    Received: accountRate(topic, name, "received_records"),
    Acknowledged: accountRate(topic, name, "acknowledged_records"),
    "Dead-lettered": accountRate(topic, name, "dead_lettered_records"),
    Removed: accountRate(topic, name, "removed_records"),
  };
  return overTime(
    { topic, subscription: name },
    samples,
    (plot) => html`<div class="columns">
    ${chart({ title: "Message rates", ...plot(rates), format: rate })}
    ${chart({ title: "Unsettled records", ...plot(measures), format: compact })}
    ${chart({ title: "Age of the oldest unsettled record", ...plot({ Age: of("oldest_unsettled_ms") }), format: duration })}
  </div>`,
  );
}

/** Returns the columns for the failing record that holds back a stream's partition.
 * @param {Api.SubscriptionInfo} subscription */
function blockingColumns(subscription) {
  const { topic, name } = subscription;
  /** @param {(record: Api.BlockingRecord) => import("../lib/ui.js").Content} show */
  const cell = (show) => (/** @type {Api.SubscriptionPartition} */ it) =>
    it.blocking_record ? show(it.blocking_record) : NONE;
  /** @param {Api.BlockingRecord} record */
  const described = ({ offset, failed_attempts, reason }) =>
    html`Offset ${offset} ${badge("warning", plural(failed_attempts, "failure"))} ${reason}`;
  /** @param {Api.BlockingRecord} record */
  const actions = (record) => [
    html`<a class="button small" href=${traceHref(topic, record)}>Trace</a>`,
    button("Cancel", () => cancelRecord(subscription, record), {
      kind: "small destructive",
      allowed: can("ADMIN", topic, name),
    }),
  ];
  return [
    { label: "Failing record", kind: /** @type {const} */ ("wide"), cell: cell(described) },
    { label: "Actions", kind: /** @type {const} */ ("actions"), cell: cell(actions) },
  ];
}

/** @param {{topic: string, name: string}} props */
function Partitions({ topic, name }) {
  const metadata = useQuery([topic], (signal) => admin("GetMetadata", { topics: [topic] }, signal));
  const { partitions, controls } = usePartitionPage(metadata.data?.topics[0].partition_count ?? 0);
  const query = useQuery(
    partitions.length ? [topic, name, partitions] : null,
    (signal) => admin("DescribeSubscription", { topic, name, partitions }, signal),
    NORMAL_MS,
  );
  /** @param {string} label
   * @param {(it: Api.SubscriptionPartition) => number | undefined} read
   * @param {(value: number | null | undefined) => import("../lib/ui.js").Content} format */
  const column = (label, read, format = countOrUnknown) =>
    numeric(
      label,
      (/** @type {Api.SubscriptionPartition} */ it) => (it.error ? undefined : read(it)),
      format,
    );
  return card("", [
    loaded({ data: query.data, error: query.error ?? metadata.error }, (described) =>
      table({
        label: "Partitions",
        rows: described.partitions.filter((it) => partitions.includes(it.partition)),
        id: (it) => it.partition,
        columns: [
          {
            label: "Partition",
            cell: (it) =>
              html`Partition ${it.partition} ${it.error && badge("critical", enumLabel(it.error.reason))}`,
          },
          column("Settled below", (it) => (it.has_no_offset ? undefined : it.ack_floor)),
          column("Next offset", (it) => it.next_offset),
          column("Backlog", (it) => (it.has_no_offset ? undefined : it.backlog_records)),
          ...(described.subscription.config.kind === QUEUE
            ? [
                column("Leased", (it) => it.leased_records),
                column("Delayed", (it) => it.delayed_records),
              ]
            : [
                {
                  label: "Owner",
                  cell: (/** @type {Api.SubscriptionPartition} */ it) => it.session_id || NONE,
                },
                ...blockingColumns(described.subscription),
              ]),
          column("Oldest unsettled", (it) => it.oldest_unsettled_ms || undefined, duration),
        ],
      }),
    ),
    controls,
  ]);
}
