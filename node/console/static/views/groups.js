// Lists Kafka consumer groups. The node filters and pages them, since there may be 10,000.

import { countOrUnknown, groupBacklog } from "../components/figures.js";
import { card, link, Page } from "../components/page.js";
import { QueryForm } from "../components/query-form.js";
import { empty, loaded } from "../components/states.js";
import { groupStatus } from "../components/status.js";
import { numeric, table, unsortable } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { admin } from "../lib/api.js";
import { NONE, shortName } from "../lib/format.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { groupHref, useRoute } from "../lib/router.js";
import { html } from "../lib/ui.js";

/** @type {import("../components/table.js").Column<Api.ConsumerGroupInfo>[]} */
const COLUMNS = [
  { label: "Group", kind: "wide", cell: (it) => link(groupHref(it.name), it.name) },
  {
    ...numeric("Backlog", (/** @type {Api.ConsumerGroupInfo} */ it) => it.lag_records),
    cell: groupBacklog,
  },
  { label: "State", cell: groupStatus },
  numeric("Members", (it) => it.member_count, countOrUnknown),
  { label: "Type", cell: (it) => it.type || "classic" },
  { label: "Topics", cell: (it) => it.topics.map(shortName).join(", ") || NONE },
];

export function Groups() {
  const name_contains = useRoute().params.name ?? "";
  const { paging, controls } = useTokenPage();
  const request = { name_contains, with_lag: true, ...paging };
  const query = useQuery(
    [request],
    (signal) => admin("ListConsumerGroups", request, signal),
    NORMAL_MS,
  );
  const nothing = name_contains
    ? empty("search", "Nothing matches the filter")
    : empty("groups", "No consumer groups to show", "Kafka consumers create them when they join.");
  return html`<${Page} title="Consumer groups" summary="The groups of Kafka clients, and how many records each has yet to read.">
    ${card("", [
      html`<${QueryForm}>
        <input type="search" name="name" aria-label="Filter groups" placeholder="Filter by name" defaultValue=${name_contains} />
        <button type="submit">Filter</button>
      <//>`,
      loaded(query, (page) => [
        table({
          label: "Consumer groups",
          rows: page.groups,
          id: (it) => it.subscription,
          columns: unsortable(COLUMNS),
          empty: nothing,
        }),
        controls(page),
      ]),
    ])}
  <//>`;
}
