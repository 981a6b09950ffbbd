// Lists the unfinished schedules, and cancels them.

import { openForm } from "../components/form.js";
import { badge, button, card, link, Page, when } from "../components/page.js";
import { QueryForm } from "../components/query-form.js";
import { empty, loaded } from "../components/states.js";
import { numeric, table, unsortable } from "../components/table.js";
import { useTokenPage } from "../components/token-pages.js";
import { schedules } from "../lib/api.js";
import { count, exactQuantity, NONE, qualifiedName, shortName } from "../lib/format.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { queueHref, topicHref, useRoute } from "../lib/router.js";
import { html } from "../lib/ui.js";

/** @param {Api.ScheduleInfo} it */
const nameOf = ({ namespace, schedule_id: name }) => qualifiedName({ namespace, name });

/** @param {Api.ScheduleInfo} it */
function targetLink({ namespace, queue, topic }) {
  if (queue) return link(queueHref({ namespace, name: queue }), queue);
  return link(topicHref(topic), shortName(topic));
}

/** @param {Api.ScheduleInfo} it */
function timingInWords({ timing }) {
  const parts = timing
    ? [
        timing.cron && `${timing.cron} ${timing.time_zone || "UTC"}`,
        timing.delay_ms && `after ${exactQuantity(timing.delay_ms, "duration")}`,
        (timing.repeat || timing.endless) && `every ${exactQuantity(timing.period_ms, "duration")}`,
        timing.repeat && `${count(timing.repeat + 1)} times`,
      ]
    : [];
  return parts.filter(Boolean).join(", ") || "once";
}

/** The node decides who may cancel, since a principal may cancel its own schedules.
 * @param {Api.ScheduleInfo} it */
function cancelButton(it) {
  const ask = () =>
    openForm({
      title: `End schedule ${nameOf(it)}`,
      explanation: "It publishes no more occurrences. The records that it has published stay.",
      submit: "End schedule",
      danger: true,
      async run() {
        await schedules("CancelSchedule", { namespace: it.namespace, schedule_id: it.schedule_id });
        return `Ended schedule ${nameOf(it)}.`;
      },
    });
  return button("End", ask, { kind: "small destructive" });
}

/** @type {import("../components/table.js").Column<Api.ScheduleInfo>[]} */
const COLUMNS = [
  { label: "Schedule", kind: "wide", cell: nameOf },
  { label: "Target", cell: targetLink },
  { label: "Timing", cell: timingInWords },
  { label: "Next", cell: (it) => when(it.next_at_ms) },
  numeric("Published", (it) => it.published_count),
  numeric("Skipped", (it) => it.skipped_count),
  {
    label: "State",
    kind: "wide",
    cell: ({ blocked }) =>
      blocked ? [badge("warning", "Blocked"), ` ${blocked.message}`] : badge("info", "Active"),
  },
  { label: "Principal", cell: (it) => it.principal || NONE },
  { label: "Actions", kind: "actions", cell: cancelButton },
];

export function Schedules() {
  const { prefix = "", state = "" } = useRoute().params;
  const { paging, controls } = useTokenPage();
  const request = { all_namespaces: true, prefix, only_blocked: state === "blocked", ...paging };
  const query = useQuery(
    [request],
    (signal) => schedules("ListSchedules", request, signal),
    NORMAL_MS,
  );
  const nothing =
    prefix || request.only_blocked
      ? empty("search", "Nothing matches the filter")
      : empty("schedules", "No schedules", "Create one with quorumq schedule create.");
  return html`<${Page} title="Schedules" summary="A schedule publishes a record after a delay, periodically or by a cron expression.">
    ${card("", [
      html`<${QueryForm}>
        <input type="search" name="prefix" aria-label="Filter schedules" placeholder="Start of the id" defaultValue=${prefix} />
        <select name="state" aria-label="State">
          <option value="" selected=${!request.only_blocked}>Any state</option>
          <option value="blocked" selected=${request.only_blocked}>Blocked</option>
        </select>
        <button type="submit">Filter</button>
      <//>`,
      loaded(query, (page) => [
        table({
          label: "Schedules",
          rows: page.schedules,
          id: (it) => `${it.namespace}/${it.schedule_id}`,
          columns: unsortable(COLUMNS),
          empty: nothing,
        }),
        controls(page),
      ]),
    ])}
  <//>`;
}
