// Shows the problems that the nodes have found. Their rules are in node/api/admin/problems/.

import { largestTopics } from "../lib/disk-space.js";
import { plural, shortName } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { href, subscriptionHref, topicHref, transactionHref } from "../lib/router.js";
import { subscriptionIn } from "../lib/statistics.js";
import { html } from "../lib/ui.js";
import { icon } from "./icon.js";

/** @import { Sample } from "../lib/statistics.js" */

const SHOWN_MAX = 6;
const DISK_ADVICE =
  "Consume or purge a backlog, lower a retention, or add space. quorumq cluster health names the commands.";
const SPACE_KINDS = ["disk_full", "disk_filling", "disk_low"];
const SEVERITIES = ["CRITICAL", "WARNING", "NOTICE"].map((it) => `PROBLEM_SEVERITY_${it}`);

/** @param {Api.Problem[]} problems */
export function worstTone(problems) {
  return problems.some((it) => it.severity === SEVERITIES[0]) ? "critical" : "warning";
}

/** @param {Api.Problem[]} problems
 * @param {Sample | undefined} sample
 * @param {string} [here] The link of the current view, which a problem need not offer. */
export function problemList(problems, sample, here) {
  /** @param {Api.Problem} it */
  const rank = (it) => SEVERITIES.indexOf(it.severity);
  const items = problems
    .toSorted((a, b) => rank(a) - rank(b))
    .map((it) => {
      const tone = worstTone([it]);
      const [action, link] = destination(it, sample);
      const advice = it.advice && `${readable(it.advice).replaceAll("`", "")}. `;
      return html`<li class=${tone}>
        ${icon(tone)}
        <div><strong>${title(it)}</strong><p class="muted">${advice}${SPACE_KINDS.includes(it.kind) && [...largestTopics(sample), DISK_ADVICE].join(" ")}</p></div>
        ${link !== here && html`<a class="button small" href=${link}>${action}</a>`}
      </li>`;
    });
  const rest = items.slice(SHOWN_MAX);
  return html`<ul class="problems">${items.slice(0, SHOWN_MAX)}</ul>
    ${
      rest.length > 0 &&
      html`<details class="more">
        <summary>${plural(rest.length, "more problem")}</summary><ul class="problems">${rest}</ul>
      </details>`
    }`;
}

/** The console names a topic without the default namespace.
 * @param {Api.Problem} problem */
function title({ summary, topic }) {
  const text = readable(summary)
    .replace(readable(topic), () => shortName(topic))
    .replaceAll("`", "");
  return text[0].toUpperCase() + text.slice(1);
}

/** Returns the label and the link of the view in which a problem can be solved.
 * @param {Api.Problem} problem
 * @param {Sample | undefined} sample */
function destination(problem, sample) {
  const { kind, topic, node_id, mirror, operation_id, transaction_id } = problem;
  if (operation_id) return ["View operation", href(["operations"], { q: operation_id })];
  if (transaction_id) return ["View transaction", transactionHref(transaction_id)];
  if (mirror) return ["View mirror", href(["mirrors", mirror])];
  if (node_id) return ["View node", href(["nodes", node_id])];
  if (kind === "dead_letters") return ["Review dead letters", href(["dead-letters", topic])];
  if (kind === "retention_drops") return ["View retention", topicHref(topic, "settings")];
  if (problem.subscription) return subscriptionDestination(problem, sample);
  if (kind === "fragile_topics") return ["View topics", href(["topics"], { sort: "Replicas" })];
  if (kind === "no_leader" || kind === "under_replicated") {
    return ["View topics", href(["topics"], { sort: "Status" })];
  }
  return ["View nodes", href(["nodes"])];
}

/** @param {Api.Problem} problem
 * @param {Sample | undefined} sample */
function subscriptionDestination({ kind, topic, subscription: name }, sample) {
  if (kind === "failing_records") {
    return ["View failing records", subscriptionHref(topic, name, "records", { state: "failing" })];
  }
  if (kind === "stream_blocked") {
    return ["View failing records", subscriptionHref(topic, name, "partitions")];
  }
  if (kind === "consumers_behind") {
    return ["View consumers", subscriptionHref(topic, name, "consumers")];
  }
  if (kind === "no_dead_letter_target" || kind === "dead_letters_wait") {
    return ["View settings", subscriptionHref(topic, name, "settings")];
  }
  const noun = (sample && subscriptionIn(sample, topic, name)?.known_as) ?? "subscription";
  const isKafkaGroup = noun === "consumer group" || noun === "share group";
  const link = isKafkaGroup ? href(["groups", readable(name)]) : subscriptionHref(topic, name);
  return [`View ${noun}`, link];
}
