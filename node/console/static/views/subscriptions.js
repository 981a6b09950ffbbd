import { createSubscription } from "../actions/subscriptions.js";
import { figureColumn } from "../components/figures.js";
import { button, card, link, Page } from "../components/page.js";
import { empty, loaded } from "../components/states.js";
import { subscriptionStatus } from "../components/status.js";
import { pageOf, table, unsortable } from "../components/table.js";
import { listSubscriptions } from "../lib/api.js";
import { duration, enumLabel, plural, shortName, subscriptionName } from "../lib/format.js";
import { STATISTICS_MAX, useListStatistics } from "../lib/listing.js";
import { readable } from "../lib/names.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { subscriptionHref, topicHref, useRoute } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @param {Api.SubscriptionInfo} subscription */
const search = ({ name, topic }) => `${readable(name)} ${shortName(topic)}`;

export function Subscriptions() {
  const { params } = useRoute();
  const query = useQuery([], (signal) => listSubscriptions("", signal), SLOW_MS);
  const rows = query.data ?? [];
  const statistics = useListStatistics(rows.length, () =>
    pageOf({ rows, columns: [], search }, params).shown.map((it) => it.topic),
  );
  const create = button("Create subscription", () => createSubscription(), {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  return html`<${Page} title="Subscriptions" summary=${query.data && plural(rows.length, "subscription")} actions=${create}>
    ${card(
      "",
      loaded({ data: query.data, error: query.error ?? statistics.error }, () =>
        subscriptionTable(rows, statistics.data?.subscriptions, true),
      ),
    )}
  <//>`;
}

/** @param {Api.SubscriptionInfo[]} rows
 * @param {Api.SubscriptionStatistics[] | undefined} statistics
 * @param {boolean} ofAllTopics */
export function subscriptionTable(rows, statistics, ofAllTopics) {
  const byName = new Map(statistics?.map((it) => [`${it.topic} ${it.name}`, it]));
  /** @param {Api.SubscriptionInfo} it */
  const figures = (it) => byName.get(`${it.topic} ${it.name}`);
  /** @type {import("../components/table.js").Column<Api.SubscriptionInfo>[]} */
  const all = [
    {
      label: "Subscription",
      kind: "wide",
      cell: (it) => link(subscriptionHref(it.topic, it.name), subscriptionName(it.topic, it.name)),
      sort: (it) => subscriptionName(it.topic, it.name),
    },
    {
      label: "Topic",
      kind: "wide",
      cell: (it) => link(topicHref(it.topic), shortName(it.topic)),
      sort: (it) => it.topic,
    },
    { label: "Kind", cell: (it) => enumLabel(it.config.kind ?? "") },
    { label: "Status", cell: (it) => subscriptionStatus(figures(it)) },
    figureColumn("Consumers", figures, (it) => it.consumers),
    figureColumn("Backlog", figures, (it) => it.backlog_records),
    figureColumn("Leased", figures, (it) => it.leased_records),
    figureColumn("Delayed", figures, (it) => it.delayed_records),
    figureColumn("Oldest", figures, (it) => it.oldest_unsettled_ms || undefined, duration),
  ];
  const columns = all.filter((column) => ofAllTopics || column.label !== "Topic");
  return table({
    label: "Subscriptions",
    rows,
    id: (it) => `${it.topic} ${it.name}`,
    search: ofAllTopics ? search : undefined,
    columns: rows.length > STATISTICS_MAX ? unsortable(columns) : columns,
    empty: empty(
      "subscriptions",
      "No subscriptions to show",
      "A queue shares a topic's records between workers and retries failures. A stream delivers them in order.",
    ),
  });
}
