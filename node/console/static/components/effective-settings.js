// Shows the settings that policies can set, with their values and where each comes from.

import { POLICY_SETTINGS, settingText } from "../actions/policies.js";
import { policies } from "../lib/api.js";
import { SLOW_MS, useQuery } from "../lib/query.js";
import { href } from "../lib/router.js";
import { html } from "../lib/ui.js";
import { card, link } from "./page.js";
import { loaded, notice } from "./states.js";
import { table } from "./table.js";

/** @typedef {import("../lib/api.js").Sparse<Api.GetEffectiveSettingsRequest>} Resource */

/** @param {Resource | undefined} resource */
export function useEffectiveSettings(resource) {
  /** @param {AbortSignal} signal */
  const load = (signal) => policies("GetEffectiveSettings", resource ?? {}, signal);
  return useQuery(resource ? [resource] : null, load, SLOW_MS);
}

/** @param {Resource} resource */
export function effectiveSettings(resource) {
  return html`<${EffectiveSettings} resource=${resource} />`;
}

/** @param {{resource: Resource}} props */
function EffectiveSettings({ resource }) {
  return card("Effective settings", loaded(useEffectiveSettings(resource), withWarnings));
}

/** @param {Api.GetEffectiveSettingsResponse} effective */
function withWarnings(effective) {
  const notices = effective.warnings.map((warning) => notice("info", `${warning}.`));
  return [...notices, sourceTable(effective)];
}

/** @param {Api.GetEffectiveSettingsResponse} effective */
function sourceTable({ settings, sources, policy_name, operator_policy_name }) {
  /** @param {string} name */
  const named = (name) => link(href(["policies"], { q: name }), name);
  /** @type {Record<string, import("../lib/ui.js").Content>} */
  const origins = {
    SETTING_SOURCE_DEFAULT: "Default",
    SETTING_SOURCE_OWN: "Own setting",
    SETTING_SOURCE_POLICY: ["Policy ", named(policy_name)],
    SETTING_SOURCE_OPERATOR_POLICY: ["Operator policy ", named(operator_policy_name)],
  };
  return table({
    label: "Effective settings",
    rows: POLICY_SETTINGS.filter((field) => field.name in sources),
    id: (field) => field.name,
    columns: [
      { label: "Setting", cell: (field) => field.label },
      { label: "Value", cell: (field) => html`<strong>${settingText(field, settings)}</strong>` },
      { label: "Source", kind: "wide", cell: (field) => origins[sources[field.name]] },
    ],
  });
}
