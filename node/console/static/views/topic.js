import { publishRecord } from "../actions/publish.js";
import { createSubscription } from "../actions/subscriptions.js";
import { addPartitions, deleteTopic, editTopic, TOPIC_FIELDS } from "../actions/topics.js";
import { chart } from "../components/chart.js";
import { effectiveSettings, useEffectiveSettings } from "../components/effective-settings.js";
import { figure } from "../components/figures.js";
import { overTime } from "../components/history.js";
import { button, card, knownTab, Page, tabs, tiles } from "../components/page.js";
import { settingsTable } from "../components/settings.js";
import { loaded, notice } from "../components/states.js";
import { topicStatus } from "../components/status.js";
import { withheldNotice } from "../components/withheld.js";
import { ApiError, admin, listAll, listSubscriptions } from "../lib/api.js";
import { compact, plural, rate, shortName, size } from "../lib/format.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { href, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import {
  appendRate,
  current,
  isPartial,
  latest,
  recordedAs,
  sum,
  useSamples,
} from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { eventsOf } from "./events.js";
import { subscriptionTable } from "./subscriptions.js";
import { TopicPartitions } from "./topic-partitions.js";
import { TopicProducers } from "./topic-producers.js";
import { TopicRecords } from "./topic-records.js";
import { placementText, retentionText } from "./topics.js";

const TABS = {
  summary: "Summary",
  records: "Records",
  partitions: "Partitions",
  producers: "Producers",
  events: "Events",
  settings: "Settings",
};

/** Looks a topic up in the node's catalog. Unlike DescribeTopic, this needs no partition leader.
 * @param {string} name */
export function useTopic(name) {
  const [namespace, name_prefix] = name.split("/");
  /** @param {AbortSignal} signal */
  async function load(signal) {
    /** @type {Api.TopicInfo[]} */
    const [topic] = await listAll(
      (paging) => admin("ListTopics", { namespace, name_prefix, ...paging }, signal),
      "topics",
      1,
    );
    if (topic?.name === name) return topic;
    // This call tells a missing topic from a forbidden one, and knows one that is brand new.
    const described = await admin("DescribeTopic", { name, partitions: [0] }, signal);
    if (described.topic) return described.topic;
    throw new ApiError({ reason: "TOPIC_NOT_FOUND", message: `There is no topic ${name}.` });
  }
  return useQuery([name], load, SLOW_MS);
}

/** @param {{name: string, tab?: string}} props */
export function Topic({ name, tab: wanted }) {
  const tab = knownTab(TABS, wanted);
  const query = useTopic(name);
  const samples = useSamples(name);
  const topic = query.data;
  const figures = samples.data && latest(samples.data).topics[0];
  const allowed = can("ADMIN", name);
  const actions = topic && [
    (figures?.is_dead_letter_topic || figures?.is_delay_target) &&
      html`<a class="button" href=${href(["dead-letters", name])}>Dead letters</a>`,
    button("Edit", () => editTopic(topic), { allowed }),
    button("Add partitions", () => addPartitions(topic), { allowed }),
    button("Delete", () => deleteTopic(topic), { kind: "destructive", allowed }),
    button("Publish record", () => publishRecord(name), {
      kind: "primary",
      allowed: can("PRODUCE", name),
    }),
  ];
  const effective = useEffectiveSettings(topic && { topic: name }).data?.settings;
  const planned = topic?.pending_replication_factor;
  const pending = planned ? `, ${planned} when the cluster has grown` : "";
  const timestamps = topic?.uses_append_time ? " · LogAppendTime" : "";
  const summary =
    topic &&
    `${plural(topic.config.partitions ?? 0, "partition")} · ${plural(topic.config.replication_factor ?? 0, "replica")}${pending} · ${placementText(topic.config)} · Retention ${retentionText({ ...topic.config, ...effective })}${timestamps}`;
  return html`<${Page} title=${shortName(name)} parents=${[["Topics", href(["topics"])]]}
    badges=${figures && topicStatus(figures)} summary=${summary} actions=${actions}>
    ${loaded(query, ({ config, read_only_reason, protected_by, is_inert, denied_sources }) => {
      const props = { topic: name, partitions: config.partitions };
      const content = {
        records: () => html`<${TopicRecords} ...${props} />`,
        partitions: () => html`<${TopicPartitions} ...${props} />`,
        producers: () => html`<${TopicProducers} ...${props} />`,
        events: () => eventsOf({ topic: name }),
        settings: () => [
          effectiveSettings({ topic: name }),
          card("", settingsTable(TOPIC_FIELDS, config)),
        ],
      }[tab];
      return [
        read_only_reason && notice("info", `${read_only_reason}.`),
        protected_by && notice("info", `This topic is protected by ${protected_by}.`),
        is_inert && notice("info", "This copy is inert, so it holds back its dead letters."),
        Boolean(denied_sources?.length) &&
          notice("info", `Deny entries on ${denied_sources.join(", ")} apply to this topic too.`),
        withheldNotice(samples.data),
        tabs(TABS, tab, (id) => topicHref(name, id)),
        content?.() ?? html`<${Summary} name=${name} query=${samples} />`,
      ];
    })}
  <//>`;
}

/** @param {{name: string, query: ReturnType<typeof useSamples>}} props */
function Summary({ name, query }) {
  const subscriptions = useQuery([name], (signal) => listSubscriptions(name, signal), SLOW_MS);
  /** @param {import("../lib/statistics.js").Sample} sample */
  const backlog = (sample) => sum(sample.subscriptions.map((it) => it.backlog_records));
  const Backlog = recordedAs("backlog_records", (sample) =>
    sample.subscriptions.some(isPartial) ? null : backlog(sample),
  );
  const sums = query.data && latest(query.data).topics[0];
  return [
    loaded(query, (samples) => [
      tiles([
        { label: "Records", value: figure(sums, sums?.record_count) },
        {
          label: "Size of one replica",
          value: figure(sums, sums?.stored_bytes, size),
          note: sums?.remote_bytes
            ? `${size(sums.stored_bytes - sums.remote_bytes)} local, ${size(sums.remote_bytes)} remote`
            : undefined,
        },
        { label: "Produced", value: rate(current(samples, appendRate)) },
        { label: "Backlog", value: figure(sums, backlog(latest(samples))) },
      ]),
      overTime(
        { topic: name },
        samples,
        (plot) => html`<div class="columns">
        ${chart({ title: "Records", ...plot({ Produced: appendRate }), format: rate })}
        ${chart({ title: "Backlog of all subscriptions", ...plot({ Backlog }), format: compact })}
      </div>`,
      ),
    ]),
    card(
      "Subscriptions",
      loaded(subscriptions, (rows) =>
        subscriptionTable(rows, query.data && latest(query.data), false),
      ),
      button("Create subscription", () => createSubscription(name), {
        kind: "small",
        allowed: can("ADMIN", name),
      }),
    ),
  ];
}
