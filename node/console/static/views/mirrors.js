// Lists the mirrors, and shows one of them with its problems and parts.

import { mirrorActions } from "../actions/mirrors.js";
import { UNKNOWN } from "../components/figures.js";
import { badge, card, code, facts, link, Page, tiles, when } from "../components/page.js";
import { empty, loaded, notice } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { mirrors } from "../lib/api.js";
import { useMirrors } from "../lib/cluster.js";
import {
  count,
  duration,
  enumLabel,
  exactQuantity,
  NONE,
  plural,
  timestamp,
} from "../lib/format.js";
import { readable } from "../lib/names.js";
import { FAST_MS, useQuery } from "../lib/query.js";
import { href } from "../lib/router.js";
import { html } from "../lib/ui.js";

const COPYING = ["MIRROR_STATE_RUNNING", "MIRROR_STATE_PAUSED", "MIRROR_STATE_DRAINING"];

/** @param {Api.Mirror} it */
const hasLag = (it) => COPYING.includes(it.state);

/** While the source is not asked, a figure is a lower bound, and 0 says nothing.
 * @param {Pick<Api.Mirror, "is_lag_unknown">} it
 * @param {number} value
 * @param {(value: number) => string} format */
function lag(it, value, format) {
  if (!it.is_lag_unknown) return format(value);
  return value ? `≥ ${format(value)}` : UNKNOWN;
}

/** @param {string} label
 * @param {(it: Api.Mirror) => number} read
 * @param {(value: number) => string} format
 * @returns {import("../components/table.js").Column<Api.Mirror>} */
function lagColumn(label, read, format) {
  return { ...numeric(label, read), cell: (it) => (hasLag(it) ? lag(it, read(it), format) : NONE) };
}

/** @param {Api.MirrorPart} it */
const isShared = (it) => it.subject.startsWith("shared group ");

/** @param {Api.Mirror} it */
function stateBadge({ state, problems, is_copying, verdict }) {
  if (state !== "MIRROR_STATE_RUNNING") {
    const isHalted = state === "MIRROR_STATE_PAUSED" || state === "MIRROR_STATE_HANDED_OVER";
    return badge(isHalted ? "warning" : "info", enumLabel(state));
  }
  if (problems.length) return badge("critical", "Stopped");
  if (is_copying) return badge("info", "Copying");
  return verdict?.kind === "mirror_behind" ? badge("warning", "Behind") : badge("good", "Running");
}

/** @type {import("../components/table.js").Column<Api.Mirror>[]} */
const COLUMNS = [
  {
    label: "Mirror",
    cell: (it) => link(href(["mirrors", it.name]), it.name),
    sort: (it) => it.name,
  },
  { label: "Source", kind: "wide", cell: (it) => it.config.source || "This cluster" },
  { label: "State", cell: stateBadge },
  numeric("Topics", (it) => (hasLag(it) ? it.topics : undefined)),
  lagColumn("Lag", (it) => it.lag_records, count),
  lagColumn("Behind", (it) => it.lag_ms, duration),
  numeric("Problems", (it) => it.problems.length),
];

export function Mirrors() {
  const query = useMirrors(true);
  return html`<${Page} title="Mirrors"
    summary="A mirror copies another cluster or broker. Its topics are read-only until it is promoted.">
    ${card(
      "",
      loaded(query, (rows) =>
        table({
          label: "Mirrors",
          rows,
          id: (it) => it.name,
          columns: COLUMNS,
          empty: empty(
            "mirrors",
            "No mirrors",
            html`Create one with ${code("quorumq mirror create")}.`,
          ),
        }),
      ),
    )}
  <//>`;
}

/** @param {{name: string}} props */
export function Mirror({ name }) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => (await mirrors("GetMirror", { name }, signal)).mirror;
  const query = useQuery([name], load, FAST_MS);
  const mirror = query.data;
  return html`<${Page} title=${name} parents=${[["Mirrors", href(["mirrors"])]]}
    badges=${mirror && stateBadge(mirror)} actions=${mirror && mirrorActions(mirror)}>
    ${loaded(query, (it) => [
      notes("critical", it.problems),
      notes("info", it.notices),
      hasLag(it) &&
        tiles([
          { label: "Lag", value: lag(it, it.lag_records, count), note: "changes" },
          { label: "Behind", value: lag(it, it.lag_ms, duration) },
          { label: "Read-only topics", value: count(it.topics) },
        ]),
      card("", settings(it)),
      it.state === "MIRROR_STATE_PROMOTED" && promotion(it.promotion, it.config.drain),
      it.parts.length > 0 && card("Parts with the largest lag", parts(it.parts, it)),
    ])}
  <//>`;
}

/** @param {"critical" | "info"} tone
 * @param {Api.MirrorNote[]} given */
function notes(tone, given) {
  const lines = given.map(
    ({ subject, message }) =>
      html`<div class="wrapped">${subject && html`<strong>${readable(subject)}: </strong>`}${readable(message)}</div>`,
  );
  return lines.length > 0 && notice(tone, lines);
}

/** @param {Api.Mirror} it */
function settings({ config, peer_cluster_id, created_at_ms }) {
  return facts({
    Source: config.source ? code(config.source) : "This cluster",
    "Other cluster": peer_cluster_id,
    Namespaces: config.namespaces.map(readable).join(", "),
    Pattern: config.pattern && code(config.pattern),
    "Into namespace": readable(config.target_namespace),
    "Users and ACLs": config.include_security ? "Copied" : "",
    "Messages at the source": config.drain ? "Removed" : "",
    "Rate limit": config.bytes_per_s ? `${exactQuantity(config.bytes_per_s, "size")}/s` : "",
    User: config.user,
    TLS: config.tls ? "Yes" : "",
    Created: when(created_at_ms),
  });
}

/** @param {Api.MirrorPromotion} it
 * @param {boolean} isDrain */
function promotion(it, isDrain) {
  const missing = `About ${plural(it.missing_records, "change")}. There may be more.`;
  const forced = {
    "Complete until": it.complete_until_ms ? timestamp(it.complete_until_ms, true) : "Unknown",
    // Not every source reports its queues' lengths.
    "Known to be missing": isDrain && !it.missing_records ? "Count them at the source." : missing,
  };
  return card("Promotion", [
    facts({
      Kind: it.is_forced ? "Forced" : "Planned, after everything had arrived",
      Ended: when(it.ended_at_ms),
      ...(it.is_forced ? forced : {}),
    }),
    notes("info", it.notes),
    it.parts.length > 0 && parts(it.parts, { is_lag_unknown: false }),
  ]);
}

/** @param {Api.MirrorPart[]} given
 * @param {Pick<Api.Mirror, "is_lag_unknown">} mirror */
function parts(given, mirror) {
  return table({
    label: "Parts",
    rows: given.map((one, index) => ({ ...one, index })),
    id: (one) => one.index,
    columns: [
      { label: "Part", kind: "wide", cell: (one) => readable(one.subject) || NONE },
      numeric("Next offset", (one) => (isShared(one) ? undefined : one.next_offset)),
      {
        ...numeric("Lag", (one) => one.lag_records),
        cell: (one) => lag(mirror, one.lag_records, count),
      },
      {
        ...numeric("Behind", (one) => one.lag_ms),
        cell: (one) => lag(mirror, one.lag_ms, duration),
      },
    ],
  });
}
