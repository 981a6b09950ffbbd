// Formats numbers, sizes, times and names for people, and parses what they type.

import { QUEUE_SUBSCRIPTION, readable } from "./names.js";

const integers = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const compacts = new Intl.NumberFormat("en-US", {
  notation: "compact",
  maximumSignificantDigits: 3,
});
const SIZE_UNITS = { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 };
const DURATION_UNITS = { d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000, ms: 1 };

/** Stands for a value that is absent or unknown. */
export const NONE = "–";

/** @typedef {number | null | undefined} Figure */

/** @param {Figure} value */
export function count(value) {
  return value == null ? NONE : integers.format(value);
}

/** @param {Figure} value */
export function compact(value) {
  return value == null ? NONE : compacts.format(Math.round(value * 100) / 100);
}

/** @param {Figure} value */
export function rate(value) {
  return value == null ? NONE : `${compact(value)}/s`;
}

/** @param {number} value
 * @param {string} noun */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {Figure} value
 * @param {Record<string, number>} units */
function scaled(value, units) {
  if (value == null) return NONE;
  const entries = Object.entries(units);
  const [unit, factor] =
    entries.find(([, it]) => Math.abs(value) >= it) ?? entries[entries.length - 1];
  const amount = value / factor;
  return `${Number(amount.toFixed(amount < 1 ? 2 : amount < 10 ? 1 : 0))} ${unit}`;
}

/** @param {Figure} bytes */
export function size(bytes) {
  return scaled(bytes, SIZE_UNITS);
}

/** @param {Figure} ms */
export function duration(ms) {
  return scaled(ms, DURATION_UNITS);
}

/** Formats a time in the browser's zone.
 * @param {Figure} ms */
export function timestamp(ms, withMilliseconds = false) {
  if (!ms) return NONE;
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000);
  if (Number.isNaN(local.getTime())) return String(ms);
  return local
    .toISOString()
    .replace("T", " ")
    .slice(0, withMilliseconds ? -1 : -5);
}

/** @param {Figure} ms */
export function relative(ms) {
  if (!ms) return NONE;
  const ago = Date.now() - ms;
  if (Math.abs(ago) < 1000) return "just now";
  const span = duration(Math.round(Math.abs(ago) / 1000) * 1000);
  return ago > 0 ? `${span} ago` : `in ${span}`;
}

/** Turns `NODE_STATE_ACTIVE` into `Active`.
 * @param {string} name */
export function enumLabel(name) {
  const words = name
    .replace(/^[A-Z]+_(STATE|KIND|ACTION|ROLE|TYPE|SCOPE|OVERFLOW)_/, "")
    .replaceAll("_", " ");
  return words.charAt(0) + words.slice(1).toLowerCase();
}

/** Returns the name of a topic for people, without the default namespace.
 * @param {string} topic */
export function shortName(topic) {
  return readable(topic.replace(/^default\//, ""));
}

/** Does the same for a queue or an exchange, whose own name is not escaped.
 * @param {{namespace: string, name: string}} named */
export function qualifiedName({ namespace, name }) {
  return namespace === "default" ? name : `${readable(namespace)}/${name}`;
}

/** Returns the name of a subscription for people. That of a named queue is the queue's.
 * @param {string} topic
 * @param {string} name */
export function subscriptionName(topic, name) {
  return name === QUEUE_SUBSCRIPTION ? shortName(topic) : readable(name);
}

/** Adds the topic, unless the name implies it.
 * @param {string} topic
 * @param {string} name */
export function subscriptionLabel(topic, name) {
  return name === QUEUE_SUBSCRIPTION
    ? shortName(topic)
    : `${readable(name)} on ${shortName(topic)}`;
}

/** Returns the name of a topic or subscription as one word for a shell.
 * @param {string} stored */
export function commandWord(stored) {
  const given = readable(stored);
  // The command line also accepts the stored name, which is safe to paste.
  return given === stored || /[\p{C}…'\\]/u.test(given) ? stored : `'${given}'`;
}

/** @typedef {"size" | "duration"} Quantity */

/** Formats a quantity without rounding, so that `parseQuantity` returns the same number.
 * @param {number} value
 * @param {Quantity} kind */
export function exactQuantity(value, kind) {
  const units = Object.entries(kind === "size" ? SIZE_UNITS : DURATION_UNITS);
  const found = units.find(([, factor]) => value % factor === 0);
  return value && found ? `${value / found[1]} ${found[0]}` : String(value);
}

/** Parses `7d` or `1.5 GiB`. Returns NaN for anything else, including a number without a unit,
 * because a retention of "3600" must not silently mean 3.6 seconds.
 * @param {string} text
 * @param {Quantity} kind */
export function parseQuantity(text, kind) {
  if (text === "0") return 0;
  if (kind === "duration" && text.endsWith("M")) return NaN; // It may mean minutes or months.
  const [, amount, unit] = /^(\d+(?:\.\d+)?)\s*([a-z]+)$/.exec(text.toLowerCase()) ?? [];
  const units =
    kind === "size"
      ? { ...SIZE_UNITS, kB: 1e3, MB: 1e6, GB: 1e9, TB: 1e12 }
      : { ...DURATION_UNITS, m: DURATION_UNITS.min };
  const factor = Object.entries(units).find(([name]) => name.toLowerCase() === unit)?.[1];
  return Math.round(Number(amount) * (factor ?? NaN));
}

/** @param {string} protocol A key of NodeInfo.protocol_endpoints. */
export function protocolLabel(protocol) {
  /** @type {Record<string, string>} */
  const labels = {
    amqp: "AMQP",
    kafka: "Kafka",
    mqtt: "MQTT",
    mqtt_websocket: "MQTT over WebSocket",
    openwire: "OpenWire",
    redis: "Redis",
    sqs: "Amazon SQS",
    stomp: "STOMP",
    stomp_websocket: "STOMP over WebSocket",
  };
  return labels[protocol] ?? protocol.replace(/^kafka:(.*)/, "Kafka ($1)");
}
