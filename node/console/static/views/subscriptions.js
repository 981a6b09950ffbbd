import { createSubscription } from "../actions/subscriptions.js";
import { backlogOf, figureColumn, topicColumns } from "../components/figures.js";
import { useListing } from "../components/listing.js";
import { button, card, link, Page } from "../components/page.js";
import { empty } from "../components/states.js";
import { subscriptionStatus } from "../components/status.js";
import { table, unsortable } from "../components/table.js";
import { admin } from "../lib/api.js";
import { duration, enumLabel, shortName, subscriptionName } from "../lib/format.js";
import { STATISTICS_MAX, useListStatistics } from "../lib/listing.js";
import { readable } from "../lib/names.js";
import { subscriptionHref, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @param {Api.SubscriptionInfo} subscription */
const search = ({ name, topic }) => `${readable(name)} ${shortName(topic)}`;

export function Subscriptions() {
  const listing = useListing("subscription", async (request, signal) => {
    const page = await admin("ListSubscriptions", request, signal);
    return [page.subscriptions, page.next_page_token];
  });
  const { rows, isLong } = listing;
  const statistics = useListStatistics(
    listing,
    rows.map((it) => it.topic),
  );
  const create = button("Create subscription", () => createSubscription(), {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  return html`<${Page} title="Subscriptions" summary=${listing.summary} actions=${create}>
    ${card(
      "",
      listing.show(statistics.error, () => subscriptionTable(rows, statistics.data, true, isLong)),
    )}
  <//>`;
}

/** @param {Api.SubscriptionInfo[]} rows
 * @param {Api.GetStatisticsResponse | undefined} statistics
 * @param {boolean} ofAllTopics */
export function subscriptionTable(rows, statistics, ofAllTopics, isPage = false) {
  const byName = new Map(statistics?.subscriptions.map((it) => [`${it.topic} ${it.name}`, it]));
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
    figureColumn("Backlog", figures, backlogOf),
    figureColumn("Leased", figures, (it) => it.leased_records),
    figureColumn("Delayed", figures, (it) => it.delayed_records),
    figureColumn("Oldest", figures, (it) => it.oldest_unsettled_ms || undefined, duration),
  ];
  const columns = ofAllTopics
    ? [
        ...all,
        ...topicColumns(statistics?.topics, (/** @type {Api.SubscriptionInfo} */ it) => it.topic),
      ]
    : all.filter((column) => column.label !== "Topic");
  return table({
    label: "Subscriptions",
    rows,
    id: (it) => `${it.topic} ${it.name}`,
    search: ofAllTopics && !isPage ? search : undefined,
    columns: isPage || rows.length > STATISTICS_MAX ? unsortable(columns) : columns,
    empty: empty(
      "subscriptions",
      "No subscriptions to show",
      "A queue shares a topic's records between workers and retries failures. A stream delivers them in order.",
    ),
  });
}
