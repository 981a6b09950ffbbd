import { openForm } from "../components/form.js";
import { link } from "../components/page.js";
import { recordsPath, request } from "../lib/api.js";
import { fromHex, fromText, toBase64 } from "../lib/bytes.js";
import { shortName } from "../lib/format.js";
import { positionText } from "../lib/records.js";
import { traceHref } from "../lib/router.js";
import { html } from "../lib/ui.js";

/** @param {string} topic */
export function publishRecord(topic) {
  openForm({
    title: `Publish to ${shortName(topic)}`,
    explanation: "This is a real record: every subscription of the topic receives it.",
    fields: [
      {
        name: "value",
        label: "Value",
        type: "lines",
        placeholder: '{"hello": "world"}',
        applies: (inputs) => inputs.format !== "tombstone",
      },
      {
        name: "format",
        label: "Format",
        options: {
          text: "Text",
          json: "JSON, checked before sending",
          hex: "Hex bytes",
          tombstone: "Tombstone, which deletes the key from a compacted topic",
        },
      },
      { name: "key", label: "Key", type: "verbatim", placeholder: "None" },
      {
        name: "headers",
        label: "Headers",
        type: "lines",
        help: "One name: value pair on each line.",
      },
      {
        name: "partition",
        label: "Partition",
        type: "integer",
        placeholder: "Chosen by the key",
        advanced: true,
      },
      { name: "subject", label: "Subject", type: "verbatim", advanced: true },
      { name: "dedup_id", label: "Dedup id", type: "verbatim", advanced: true },
      {
        name: "priority",
        label: "Priority",
        type: "integer",
        placeholder: "0 to 9",
        advanced: true,
      },
      { name: "delay_ms", label: "Delay", type: "duration", placeholder: "None", advanced: true },
      {
        name: "ttl_ms",
        label: "Time to live",
        type: "duration",
        placeholder: "Unlimited",
        advanced: true,
      },
    ],
    submit: "Publish",
    async run({ value = "", format, headers = "", partition, ...rest }) {
      if (rest.ttl_ms === 0) throw new Error("Time to live must be longer than 0, or empty.");
      const record = {
        ...rest,
        ...(format === "tombstone"
          ? { value: null }
          : { value_base64: toBase64(bytesOf(value, format)) }),
        headers: parseHeaders(headers),
      };
      const [result] = (await request("POST", recordsPath(topic), { records: [record], partition }))
        .results;
      const outcome = result.duplicate ? "The dedup id was already stored" : "Stored";
      return html`${outcome} at ${positionText(result)}. ${link(traceHref(topic, result), "Trace it")}`;
    },
  });
}

/** @param {string} value
 * @param {string} format */
export function bytesOf(value, format) {
  try {
    if (format === "json") JSON.parse(value);
  } catch (error) {
    throw new Error(`The value is not valid JSON: ${/** @type {Error} */ (error).message}`);
  }
  const bytes = format === "hex" ? fromHex(value) : fromText(value);
  if (!bytes) throw new Error("The value must consist of pairs of hex digits.");
  return bytes;
}

/** A value keeps its white space, except for one space after the colon.
 * @param {string} text */
export function parseHeaders(text) {
  const lines = text.split("\n").filter((line) => line.trim());
  return lines.map((line) => {
    const [name, ...value] = line.split(":");
    if (!value.length) throw new Error(`The header "${line}" must have the form name: value.`);
    return { name: name.trim(), value: value.join(":").replace(/^ /, "") };
  });
}
