// Lists the policies and operator policies.

import {
  createPolicy,
  deletePolicy,
  editPolicy,
  MATCHINGS,
  POLICY_SETTINGS,
  settingText,
  TARGETS,
} from "../actions/policies.js";
import { badge, button, card, code, Page } from "../components/page.js";
import { empty, loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { listAll, policies } from "../lib/api.js";
import { NONE, qualifiedName } from "../lib/format.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { can } from "../lib/session.js";
import { html } from "../lib/ui.js";

/** @param {Api.Policy} it */
function settingLines(it) {
  const settings = it.settings ?? {};
  const lines = POLICY_SETTINGS.filter((field) => field.name in settings).map(
    (field) =>
      html`<div class="wrapped">${field.label}: <strong>${settingText(field, settings)}</strong></div>`,
  );
  if (it.ignored_keys_json) lines.push(html`<div class="wrapped">${it.ignored_keys_json}</div>`);
  return lines.length ? lines : NONE;
}

/** @param {Api.Policy} it */
function scope(it) {
  if (it.mirrors?.length) return ` (the copies of mirror ${it.mirrors.join(", ")})`;
  return it.promotions_ms?.length ? " (promoted copies and newer resources)" : "";
}

/** @param {Api.Policy} it */
function actions(it) {
  const allowed = can("ADMIN", it.is_operator ? undefined : `${it.namespace}/*`);
  return [
    button("Edit", () => editPolicy(it), { kind: "small", allowed }),
    button("Delete", () => deletePolicy(it), { kind: "small destructive", allowed }),
  ];
}

/** @type {import("../components/table.js").Column<Api.Policy>[]} */
const COLUMNS = [
  { label: "Policy", cell: qualifiedName, sort: qualifiedName },
  {
    label: "Kind",
    cell: (it) => (it.is_operator ? badge("warning", "Operator") : badge("info", "Policy")),
  },
  { label: "Pattern", cell: (it) => (it.pattern ? code(it.pattern) : "All names") },
  { label: "Applies to", cell: (it) => `${TARGETS[it.target]}${scope(it)}` },
  { label: "Matching", cell: (it) => MATCHINGS[it.matching] ?? "Before version 25" },
  numeric("Priority", (it) => it.priority),
  { label: "Settings", kind: "wide", cell: settingLines },
  { label: "Actions", kind: "actions", cell: actions },
];

export function Policies() {
  /** @param {AbortSignal} signal
   * @returns {Promise<Api.Policy[]>} */
  const load = (signal) =>
    listAll(
      (paging) => policies("ListPolicies", { all_namespaces: true, ...paging }, signal),
      "policies",
    );
  const query = useQuery([], load, SLOW_MS);
  const create = button("Create policy", createPolicy, {
    kind: "primary",
    allowed: can("ADMIN", "*"),
  });
  return html`<${Page} title="Policies" actions=${create}
    summary="A policy gives settings to the present and future queues, topics and exchanges whose names match.">
    ${card(
      "",
      loaded(query, (rows) =>
        table({
          label: "Policies",
          rows,
          id: (it) => `${it.namespace}/${it.is_operator}/${it.name}`,
          search: qualifiedName,
          columns: COLUMNS,
          empty: empty("policies", "No policies"),
        }),
      ),
    )}
  <//>`;
}
