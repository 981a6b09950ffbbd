// Rewrites the broker's objections to the fields of a request in the terms of a form.

import { ApiError } from "./api.js";
import { count, exactQuantity } from "./format.js";

/** @import { Field } from "../components/form.js" */

const RANGE = /^-?\d+ is not within (\d+) to (\d+)/;
// Quoted text is what the user has typed.
const SETTING_NAME = /(?<= )[a-z]+(_[a-z]+)+(?![\w'"])/g;

/** Returns the fields that an error is about, and a text with their labels and units. That is the
 * error's own message if the form has no such field.
 * @param {Error} error
 * @param {Field[]} fields */
export function inTermsOf(error, fields) {
  /** @type {Api.FieldViolation[]} */
  const violations = (error instanceof ApiError && error.body?.error?.field_violations) || [];
  const found = violations.flatMap(({ field: path, description }) => {
    const field = fields.find((it) => it.name === path.split(".").pop());
    return field
      ? [{ field, text: `${field.label}: ${reworded(description, field, fields)}.` }]
      : [];
  });
  if (!found.length) return { blamed: [], text: error.message };
  const exists = error instanceof ApiError && error.reason === "ALREADY_EXISTS";
  const texts = [
    ...(exists ? ["It exists with other settings."] : []),
    ...found.map((it) => it.text),
  ];
  return { blamed: found.map((it) => it.field), text: texts.join(" ") };
}

/** @param {string} description
 * @param {Field} field
 * @param {Field[]} fields */
function reworded(description, { type }, fields) {
  const text = description.replace(SETTING_NAME, (name) => labelOf(name, fields));
  if (type !== "size" && type !== "duration" && type !== "integer") return text;
  /** @param {string} digits */
  const shown = (digits) =>
    type === "integer" ? count(Number(digits)) : exactQuantity(Number(digits), type);
  return text
    .replace(RANGE, (_, least, most) =>
      Number(most) < Number.MAX_SAFE_INTEGER
        ? `must be from ${least} to ${most}`
        : `must be at least ${least}`,
    )
    .replace(/\b\d+\b/g, shown);
}

/** @param {string} name
 * @param {Field[]} fields */
function labelOf(name, fields) {
  return fields.find((it) => it.name === name)?.label.toLowerCase() ?? name;
}
