// Gives records one shape, whether they come from the data API or from an administrative call.

import { fromBase64, fromText, toText, wholeText } from "./bytes.js";
import { DEATHS_HEADER, latestDeath } from "./deaths.js";
import { timestamp } from "./format.js";
import { jmsBody } from "./jms.js";

/** @typedef {object} ShownRecord
 * @property {number} partition
 * @property {number} offset
 * @property {number} append_time_ms
 * @property {Uint8Array | null} key
 * @property {Uint8Array | null} value
 * @property {{name: string, type: string, text: string, death?: ReturnType<typeof latestDeath>}[]} headers
 * @property {string} [jms_type]
 * @property {Uint8Array} [readable] The value as JSON, if its own bytes are not readable.
 * @property {string} [entry_id]
 * @property {string} [subject]
 * @property {string} [dedup_id]
 * @property {number} [priority]
 * @property {number} [timestamp_ms]
 * @property {number} [deliver_at_ms]
 * @property {number} [expires_at_ms] */

/** @typedef {{partition: number, offset: number}} Position */

const DEAD_LETTER_PREFIX = "quorumq-dead-letter-";
const JSON_ESCAPES = /(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt]){1,1000}/g;
const ESCAPE_LAYERS_MAX = 3;

/** @param {Position} position */
export function positionText({ partition, offset }) {
  return `${partition}:${offset}`;
}

/** @param {string | undefined} text
 * @returns {Position | undefined} */
export function parsePosition(text) {
  const match = /^(\d{1,9}):(\d{1,15})$/.exec(text?.trim() ?? "");
  return match ? { partition: Number(match[1]), offset: Number(match[2]) } : undefined;
}

/** @param {string | null | undefined} base64 */
function decoded(base64) {
  return base64 == null ? null : fromBase64(base64);
}

/** @param {string} name
 * @param {string} type
 * @param {Uint8Array | null} bytes */
function binaryHeader(name, type, bytes) {
  const death = name === DEATHS_HEADER ? latestDeath(bytes) : undefined;
  return { name, type, death, text: death ? death.history.join(", ") : wholeText(bytes) };
}

/** Adds the readable form of a JMS body.
 * @param {ShownRecord} record
 * @param {string | undefined} protocolData In base64.
 * @returns {Promise<ShownRecord>} */
export async function withBody(record, protocolData) {
  const body = protocolData && (await jmsBody(fromBase64(protocolData), record.value));
  if (!body) return record;
  return { ...record, jms_type: body.type, readable: body.json ? fromText(body.json) : undefined };
}

/** Converts a record of the data API that was read with `encoding=base64`.
 * @param {any} record
 * @returns {ShownRecord} */
export function fromDataApi(record) {
  /** @param {{name: string, type: string, value?: any, value_base64?: string}} header */
  const convert = ({ name, type, value, value_base64 }) => {
    if (value_base64 !== undefined) return binaryHeader(name, type, decoded(value_base64));
    const isTime = type === "TIMESTAMP_MS" && typeof value === "number";
    return { name, type, text: isTime ? timestamp(value, true) : String(value) };
  };
  const [key, value] = [decoded(record.key_base64), decoded(record.value_base64)];
  return { ...record, key, value, headers: record.headers.map(convert) };
}

/** @param {Api.Record} record
 * @param {Position & {append_time_ms: number, entry_id?: string}} stored
 * @returns {ShownRecord} */
export function fromProto(record, { partition, offset, append_time_ms, entry_id }) {
  return {
    ...record,
    partition,
    offset,
    append_time_ms,
    entry_id,
    key: decoded(record.key),
    value: decoded(record.value),
    headers: record.headers.map(protoHeader),
    deliver_at_ms: record.delay_ms ? append_time_ms + record.delay_ms : record.deliver_at_ms,
    expires_at_ms: record.ttl_ms ? append_time_ms + record.ttl_ms : record.expires_at_ms,
  };
}

/** @param {Api.Header} header */
export function protoHeader(header) {
  const type = header.type.replace("HEADER_TYPE_", "").replace("UNSPECIFIED", "BYTES");
  const bytes = decoded(header.value);
  if (type === "BYTES") return binaryHeader(header.name, type, bytes);
  const view = bytes?.length === 8 ? new DataView(bytes.buffer) : undefined;
  let text = wholeText(bytes);
  if (view && type === "INT64") text = String(view.getBigInt64(0));
  if (view && type === "DOUBLE") text = String(view.getFloat64(0));
  if (view && type === "TIMESTAMP_MS") text = timestamp(Number(view.getBigInt64(0)), true);
  if (bytes && type === "BOOL") text = String(bytes[0] === 1);
  return { name: header.name, type, text };
}

/** Returns the headers that the producer set.
 * @param {ShownRecord} record */
export function ownHeaders(record) {
  return record.headers.filter((it) => !it.death && !it.name.startsWith(DEAD_LETTER_PREFIX));
}

/** Returns why and where a dead letter failed, or undefined for any other record.
 * @param {ShownRecord} record */
export function failureOf(record) {
  /** @param {string} name */
  const all = (name) =>
    record.headers.filter((it) => it.name === DEAD_LETTER_PREFIX + name).map((it) => it.text);
  /** @param {string} name */
  const last = (name) => all(name).at(-1) ?? "";
  if (!last("topic")) return record.headers.find((it) => it.death)?.death;
  return {
    reason: last("reason"),
    queue: "",
    topic: last("topic"),
    subscription: last("subscription"),
    partition: Number(last("partition")),
    offset: Number(last("offset") || -1), // A drained dead letter has no original here.
    attempts: Number(last("attempts")),
    history: all("history"),
  };
}

/** Returns a test for records whose key, value, subject, dedup id or headers contain `search`,
 * ignoring case.
 * @param {string} search
 * @returns {(record: ShownRecord) => boolean} */
export function matcher(search) {
  if (!search) return () => true;
  const wanted = search.toLowerCase();
  return (record) =>
    [
      toText(record.key ?? fromText("")),
      toText(record.readable ?? record.value ?? fromText("")),
      record.subject ?? "",
      record.dedup_id ?? "",
      ...record.headers.map((header) => `${header.name}=${header.text}`),
    ].some((text) => contains(text, wanted));
}

/** Also looks behind JSON's escapes, of which JSON within a JSON string has several layers.
 * @param {string} text
 * @param {string} wanted In lower case. */
function contains(text, wanted) {
  let layer = text;
  for (let depth = 0; depth <= ESCAPE_LAYERS_MAX; depth++) {
    if (layer.toLowerCase().includes(wanted)) return true;
    if (!layer.includes("\\")) break;
    layer = layer.replace(JSON_ESCAPES, (escapes) => JSON.parse(`"${escapes}"`));
  }
  return false;
}
