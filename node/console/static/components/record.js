// Shows one record: its failure if it is a dead letter, its value, headers and attributes.

import { asText, hexDump, jsonTokens, preview, toHex, toText, wholeText } from "../lib/bytes.js";
import { count, plural, shortName, size, subscriptionName, timestamp } from "../lib/format.js";
import { failureOf, ownHeaders, positionText } from "../lib/records.js";
import { setParams, subscriptionHref, traceHref, useRoute } from "../lib/router.js";
import { html, useMemo } from "../lib/ui.js";
import { button, code, facts, link, segmented } from "./page.js";
import { notice } from "./states.js";
import { copy } from "./toasts.js";

/** @import { ShownRecord } from "../lib/records.js" */

const SHOWN_BYTES_MAX = 256 << 10;
const HIGHLIGHTED_TOKENS_MAX = 20_000;

/** @param {Uint8Array | null} bytes */
export function previewCell(bytes) {
  if (!bytes?.length) return html`<span class="muted">${bytes ? "empty" : "null"}</span>`;
  return html`<span class="preview">${preview(bytes).replace(/\r?\n|\r/g, "↵")}</span>`;
}

/** Shows a key, a header or the like with all its white space, and offers to copy it.
 * @param {string} label
 * @param {string} text */
export function verbatim(label, text) {
  if (!text) return html`<span class="muted">empty</span>`;
  return html`<span class="copyable">
    ${code(text)}
    <button type="button" class="small" aria-label="Copy ${label}" onClick=${() => copy(text)}>Copy</button>
  </span>`;
}

/** @param {{record: ShownRecord}} props */
export function RecordDetails({ record }) {
  const headers = ownHeaders(record);
  /** @param {number | undefined} ms */
  const time = (ms) => (ms ? timestamp(ms, true) : undefined);
  return html`<div class="record">
    ${failureDetails(record)}
    <${Value} bytes=${record.value} json=${record.readable} file="${record.partition}-${record.offset}.bin" />
    <h3>Attributes</h3>
    ${facts({
      Key: record.key ? verbatim("key", wholeText(record.key)) : "None",
      "JMS type": record.jms_type,
      Stored: time(record.append_time_ms),
      "Producer's time":
        record.timestamp_ms === record.append_time_ms ? "" : time(record.timestamp_ms),
      "Entry id": record.entry_id && code(record.entry_id),
      Subject: record.subject && verbatim("subject", record.subject),
      "Dedup id": record.dedup_id && verbatim("dedup id", record.dedup_id),
      Priority: record.priority ? count(record.priority) : "",
      Due: time(record.deliver_at_ms),
      Expires: time(record.expires_at_ms),
    })}
    ${
      headers.length > 0 &&
      html`<h3>Headers</h3>
        <dl class="facts">
          ${headers.map(({ name, type, text }) => html`<dt>${name}</dt><dd title=${type}>${verbatim(`header ${name}`, text)}</dd>`)}
        </dl>`
    }
  </div>`;
}

/** @param {ShownRecord} record */
function failureDetails(record) {
  const failure = failureOf(record);
  if (!failure) return undefined;
  const { topic, subscription, history } = failure;
  return html`<h3>Why it failed</h3>
    <pre class="reason">${failure.reason || "No reason was given."}</pre>
    ${facts({
      Queue: failure.queue,
      Subscription:
        topic && link(subscriptionHref(topic, subscription), subscriptionName(topic, subscription)),
      "Original record":
        topic &&
        (failure.offset < 0
          ? "At another broker"
          : link(traceHref(topic, failure), `${shortName(topic)} ${positionText(failure)}`)),
      "Failed attempts": topic && count(failure.attempts),
      History: history.length
        ? html`<ol class="history">${history.map((it) => html`<li>${inLocalTime(it)}</li>`)}</ol>`
        : "",
    })}`;
}

/** Converts the UTC time that begins an entry of a dead letter's history.
 * @param {string} entry */
function inLocalTime(entry) {
  return entry.replace(/^\d{4}-[\d-]+T[\d:.]+Z/, (utc) => timestamp(Date.parse(utc), true));
}

/** @param {{bytes: Uint8Array | null, json?: Uint8Array, file: string}} props `json` is the readable
 *   form of a JMS body, and `file` the name of a download. */
export function Value({ bytes, json, file }) {
  const { params } = useRoute();
  const readable = json ?? bytes;
  const isCut = (bytes?.length ?? 0) > SHOWN_BYTES_MAX;
  const text = useMemo(() => (readable ? asText(readable) : undefined), [readable]);
  const tokens = useMemo(() => (text && !isCut ? jsonTokens(text) : undefined), [text]);
  if (!bytes?.length) {
    return html`<h3>Value</h3><p class="muted">The value is ${bytes ? "empty" : "null"}.</p>`;
  }
  const formats = { ...(tokens && { json: "JSON" }), text: "Text", hex: "Hex" };
  const natural = tokens ? "json" : text === undefined ? "hex" : "text";
  const format = Object.keys(formats).includes(params.format) ? params.format : natural;
  const shown = bytes.subarray(0, SHOWN_BYTES_MAX);
  let content;
  if (format === "json" && tokens) {
    const isPlain = tokens.length > HIGHLIGHTED_TOKENS_MAX;
    content = isPlain
      ? tokens.map((token) => token.text).join("")
      : tokens.map(({ kind, text }) =>
          kind ? html`<span class="json-${kind}">${text}</span>` : text,
        );
  } else {
    content = format === "hex" ? hexDump(shown) : toText(json ?? shown);
  }
  return html`<div class="row spread">
      <h3>Value <span class="muted">${size(bytes.length)}</span></h3>
      <div class="row">
        ${segmented("Format", formats, format, (next) => setParams({ format: next }))}
        ${button("Copy", () => copy(format === "hex" || text === undefined ? toHex(bytes) : text), { kind: "small" })}
        ${button("Download", () => download(bytes, file), { kind: "small" })}
      </div>
    </div>
    ${isCut && notice("info", `Only the first ${plural(SHOWN_BYTES_MAX, "byte")} are shown. Download the value to see all of it.`)}
    <pre class="value ${format}" tabindex="0" aria-label="Value">${content}</pre>`;
}

/** @param {Uint8Array} bytes
 * @param {string} name */
function download(bytes, name) {
  // The type keeps the browser from ever rendering the content as a page of this origin.
  const blob = new Blob([bytes.slice()], { type: "application/octet-stream" });
  const anchor = document.createElement("a");
  anchor.href = URL.createObjectURL(blob);
  anchor.download = name;
  anchor.click();
  URL.revokeObjectURL(anchor.href);
}
