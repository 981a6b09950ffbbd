// Shows the members of a Kafka consumer group or share group, and its backlog in each partition.

import { deleteGroup } from "../actions/groups.js";
import { seekGroup } from "../actions/seek.js";
import { countOrUnknown, groupBacklog, NO_OFFSET } from "../components/figures.js";
import { button, card, code, link, Page, tiles } from "../components/page.js";
import { empty, loaded, notice } from "../components/states.js";
import { groupStatus } from "../components/status.js";
import { numeric, table } from "../components/table.js";
import { admin } from "../lib/api.js";
import { count, duration, NONE, shortName } from "../lib/format.js";
import { NORMAL_MS, useQuery } from "../lib/query.js";
import { href, subscriptionHref, topicHref } from "../lib/router.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @typedef {Api.SubscriptionPartition & {topic: string}} Row */

/** @param {{name: string}} props */
export function Group({ name }) {
  const query = useQuery(
    [name],
    (signal) => admin("DescribeConsumerGroup", { name }, signal),
    NORMAL_MS,
  );
  const group = query.data?.group;
  const seek =
    group &&
    button("Seek", () => seekGroup(group), {
      allowed: group.topics.some((it) => can("ADMIN", it, group.subscription)),
    });
  // The node decides, because an ACL entry on the group itself can allow this too.
  const remove = group && button("Delete", () => deleteGroup(group), { kind: "destructive" });
  return html`<${Page} title=${name} parents=${[["Consumer groups", href(["groups"])]]}
    badges=${group && groupStatus(group)} actions=${[group?.topics.length ? seek : undefined, remove]}>
    ${loaded(query, (described) => [
      tiles([
        { label: "Type", value: described.group.type || "classic" },
        {
          label: "Backlog",
          value: groupBacklog(described.group),
          note: described.group.type === "share" ? "Including leased records" : undefined,
        },
        { label: "Members", value: countOrUnknown(described.group.member_count) },
        { label: "Topics", value: count(described.topics.length) },
        {
          label: ["consumer", "share"].includes(described.group.type) ? "Epoch" : "Generation",
          value: count(described.group.generation),
          note: described.group.protocol && `Assigned by ${described.group.protocol}`,
        },
      ]),
      card("Members", members(described)),
      card("Partitions", partitions(described)),
    ])}
  <//>`;
}

/** @param {Api.DescribeConsumerGroupResponse} described */
function members({ group, members }) {
  /** @param {Api.ConsumerGroupMember} member */
  const assignment = (member) =>
    member.assignment.map((it) => `${shortName(it.topic)}: ${it.partitions.join(", ")}`).join("; ");
  const kept = group.type === "share" ? "backlog is" : "offsets are";
  return table({
    label: "Members",
    prefix: "member-",
    rows: members,
    id: (it) => it.member_id,
    empty:
      group.member_count === undefined
        ? empty("groups", "Too many members to list", "Kafka's own tools can list them.")
        : empty("groups", "No members", `Its ${kept} kept for a consumer that joins.`),
    columns: [
      { label: "Client", cell: (it) => it.instance_id || it.client_id, sort: (it) => it.client_id },
      { label: "Host", cell: (it) => it.client_host || NONE, sort: (it) => it.client_host },
      { label: "Member id", cell: (it) => code(it.member_id) },
      { label: "Partitions", kind: "wide", cell: (it) => assignment(it) || "None" },
    ],
  });
}

/** @param {Api.DescribeConsumerGroupResponse} described */
function partitions({ group, members, topics }) {
  const clients = new Map(members.map((it) => [it.member_id, it.instance_id || it.client_id]));
  /** @param {string} label
   * @param {(it: Row) => number} read */
  const known = (label, read) =>
    numeric(label, (/** @type {Row} */ it) => (it.error ? undefined : read(it)), countOrUnknown);
  /** @param {string} label
   * @param {(it: Row) => number} read
   * @param {string} absent The text for a partition without a committed offset.
   * @returns {import("../components/table.js").Column<Row>} */
  const committed = (label, read, absent) => {
    const column = known(label, read);
    return { ...column, cell: (it) => (it.has_no_offset ? absent : column.cell(it)) };
  };
  /** @param {Row} it */
  const recordsHref = ({ topic, partition, ack_floor: at }) =>
    topicHref(topic, "records", { partition, start: "offset", at });
  const isShared = group.type === "share";
  /** @type {import("../components/table.js").Column<Row>} */
  const holder = isShared
    ? known("Leased", (it) => it.leased_records)
    : { label: "Client", cell: (it) => clients.get(it.session_id) || it.session_id || NONE };
  /** A share group settles records in any order, so the log does not show what is left.
   * @param {Row} it */
  const remaining = (it) =>
    isShared
      ? it.backlog_records + it.leased_records > 0 &&
        html`<a class="button small" href=${subscriptionHref(it.topic, group.subscription, "records")}>Unsettled records</a>`
      : it.backlog_records > 0 &&
        html`<a class="button small" href=${recordsHref(it)}>Unread records</a>`;
  return [
    topics.map(
      (it) => it.error && notice("warning", `${shortName(it.topic)}: ${it.error.message}`),
    ),
    table({
      label: "Partitions",
      rows: topics.flatMap(({ topic, partitions }) => partitions.map((it) => ({ ...it, topic }))),
      id: (it) => `${it.topic} ${it.partition}`,
      empty: empty("topics", "No offsets", "The group has not read a topic yet."),
      columns: [
        {
          label: "Topic",
          kind: "wide",
          cell: (it) => link(subscriptionHref(it.topic, group.subscription), shortName(it.topic)),
          sort: (it) => it.topic,
        },
        numeric("Partition", (it) => it.partition),
        committed("Backlog", (it) => it.backlog_records, NONE),
        committed(isShared ? "Start" : "Position", (it) => it.ack_floor, NO_OFFSET),
        known("Removed", (it) => it.account?.removed ?? 0),
        known("End", (it) => it.next_offset),
        numeric("Oldest unsettled", (it) => it.oldest_unsettled_ms || undefined, duration),
        holder,
        { label: "Actions", kind: "actions", cell: remaining },
      ],
    }),
  ];
}
