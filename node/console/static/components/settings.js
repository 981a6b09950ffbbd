// Shows the settings of a topic or subscription, using the definitions of its form.

import { count, exactQuantity } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { html } from "../lib/ui.js";

/** @import { Field, Values } from "./form.js" */

/** @param {Field[]} fields
 * @param {Values} config */
export function settingsTable(fields, config) {
  const rows = fields
    .filter((field) => field.applies?.(config) ?? true)
    .map(
      (field) => html`<tr>
        <td>${field.label}</td>
        <td><strong class="wrapped">${shown(field, config[field.name])}</strong></td>
        <td><code class="muted">${field.name}</code></td>
        <td><span class="muted wrapped">${field.help}</span></td>
      </tr>`,
    );
  const headings = ["Setting", "Value", "Name in the API", "Meaning"];
  return html`<div class="table"><table aria-label="Settings">
    <thead><tr>${headings.map((it) => html`<th scope="col">${it}</th>`)}</tr></thead>
    <tbody>${rows}</tbody>
  </table></div>`;
}

/** @param {Field} field
 * @param {any} value */
function shown({ type, options, placeholder = "None", zero = "0" }, value) {
  if (type === "switch") return value ? "Yes" : "No";
  if (options) return options[value] ?? value ?? Object.values(options)[0];
  if (type === "integer") return value === 0 ? zero : count(value);
  // A placeholder is either a default value or the meaning of having none.
  if (!value) return /^\d/.test(placeholder) ? "0" : placeholder;
  return type === "size" || type === "duration"
    ? exactQuantity(value, type)
    : readable(String(value));
}

/** Returns the part of an Alter request that changes only what the user edited, so that it does
 * not undo a concurrent change. An emptied field returns to its default.
 * @param {Values} edited */
export function changesOf(edited) {
  const paths = Object.keys(edited);
  return paths.length ? { config: edited, update_mask: paths.join() } : undefined;
}
