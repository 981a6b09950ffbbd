// Shows topics and subscriptions under the names that users gave to their queues and groups, and
// finds them by those names. node/store/metadata/topics/names.py defines the stored form.

import { listGroups, listQueues, listSubscriptions, listTopics } from "./api.js";
import { fromText } from "./bytes.js";
import { Store } from "./store.js";

/** The subscription through which a named queue delivers. */
export const QUEUE_SUBSCRIPTION = "queue";

const ESCAPED =
  /(?<![\w.-])((?:[\w-]|\.[0-9A-F]{2}){1,196})(?:\.esc|(?:\.[0-9A-F]?)?\.([0-9a-f]{64})\.sha)(?![\w-]|\.[\w.-])/g;
const PLAIN = /^(?!_|.*\.(esc|sha)$)[\w.-]+$/;
export const STORABLE = /^[\w.-]*$/;
// Names are shown without the default namespace, which AMQP clients know as the virtual host `/`.
const IN_DEFAULT = /^(default|\/)\//;
const LOOKUP_PAUSE_MS = 30_000;

/** The given names of those that were too long to be stored without a hash. */
export const hashedNames = new Store(/** @type {Map<string, string>} */ (new Map()));
let lookedUpAt = -Infinity;

async function lookUpHashedNames() {
  if (performance.now() - lookedUpAt < LOOKUP_PAUSE_MS) return;
  lookedUpAt = performance.now();
  // Without an answer, the names stay abbreviated.
  const [queues, groups] = await Promise.all([
    listQueues().catch(() => []),
    listGroups().catch(() => []),
  ]);
  const pairs = [
    ...queues.map((it) => /** @type {const} */ ([it.topic.split("/")[1] ?? "", it.name])),
    ...groups.map((it) => /** @type {const} */ ([it.subscription, it.name])),
  ];
  hashedNames.set(new Map(pairs.filter(([stored]) => stored.endsWith(".sha"))));
}

/** Restores the escaped names in a text. A hashed name is abbreviated until it is looked up.
 * @param {string} text */
export function readable(text) {
  if (!text.includes(".esc") && !text.includes(".sha")) return text;
  return text.replace(ESCAPED, (stored, /** @type {string} */ escaped, hash) => {
    const bytes = Array.from(escaped.matchAll(/\.(..)|./g), ([character, hex]) =>
      hex ? Number.parseInt(hex, 16) : character.charCodeAt(0),
    );
    // As a stream, the decoder holds back a character that the hash has cut short.
    const name = new TextDecoder().decode(Uint8Array.from(bytes), { stream: true });
    if (!hash) return name === escaped ? stored : name;
    if (!hashedNames.value.has(stored)) lookUpHashedNames();
    return hashedNames.value.get(stored) ?? `${name}…${hash.slice(0, 8)}`;
  });
}

/** @param {string} name */
export function escapedBytes(name) {
  return name.replace(/^_|[^\w-]/gu, (character) =>
    Array.from(fromText(character), (byte) => `.${byte.toString(16).padStart(2, "0")}`)
      .join("")
      .toUpperCase(),
  );
}

/** Escapes a name if a topic cannot have it. A long name is not hashed.
 * @param {string} name */
export function storedName(name, mustEscape = !STORABLE.test(name)) {
  return mustEscape ? `${escapedBytes(name)}.esc` : name;
}

/** Returns a test of whether a shown text has what a user searches for. Like the node's searches,
 * it ignores case, and accepts escaped names and the default namespace.
 * @param {string} typed
 * @returns {(shown: string) => boolean} */
export function searchFor(typed) {
  const texts = [typed, readable(typed)].map((it) => it.toLowerCase());
  const starts = texts.filter((it) => IN_DEFAULT.test(it)).map((it) => it.replace(IN_DEFAULT, ""));
  return (shown) => {
    const lower = shown.toLowerCase();
    return texts.some((it) => lower.includes(it)) || starts.some((it) => lower.startsWith(it));
  };
}

/** Returns the queue that a subscription of kind QUEUE stands for, if it is known to be one.
 * @param {{topic: string, name: string}} subscription */
export function queueOf({ topic, name }) {
  const [namespace, stored] = topic.split("/");
  const given = readable(stored);
  const isKnown = stored.endsWith(".sha")
    ? hashedNames.value.has(stored)
    : given !== stored || PLAIN.test(stored);
  return name === QUEUE_SUBSCRIPTION && isKnown ? { namespace, name: given } : undefined;
}

/** Returns the topic that has this name or stores the queue of this name, or else the text.
 * @param {string} text
 * @param {AbortSignal} [signal] */
export async function findTopic(text, signal) {
  if (PLAIN.test(text) || text.endsWith("*")) return text;
  const end = text.slice(text.lastIndexOf("/") + 1);
  const names = (await listTopics(signal, end)).map((it) => it.name);
  if (names.includes(text) || names.includes(`default/${text}`)) return text;
  const queues = await listQueues(signal, end);
  for (const wanted of [text, `default/${text}`, text.replace(IN_DEFAULT, "default/")]) {
    const found =
      queues.find((it) => `${readable(it.namespace)}/${it.name}` === wanted)?.topic ||
      names.find((it) => readable(it) === wanted);
    if (found) return found;
  }
  return text;
}

/** Works like `findTopic`, but a name without a namespace is in that of the source.
 * @param {string} text
 * @param {string} source The stored name of the topic whose records would go there. */
export async function findDestination(text, source) {
  const [namespace, name] = source.split("/");
  if (!name || namespace === "default") return findTopic(text);
  const queues = await listQueues(undefined, text);
  const own = queues.find((it) => it.namespace === namespace && it.name === text)?.topic;
  if (own) return own;
  return text.includes("/") ? findTopic(text) : `${namespace}/${storedName(text)}`;
}

/** Returns the subscription that has this name or belongs to the group of this name.
 * @param {string} text */
export async function findSubscription(text) {
  if (PLAIN.test(text) || (await listSubscriptions("")).some((it) => it.name === text)) return text;
  return (await listGroups()).find((it) => it.name === text)?.subscription ?? text;
}
