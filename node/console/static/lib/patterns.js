// Converts the names and patterns of ACL entries between what users write and the stored form, as
// `acl_pattern` in node/cli/framework/given_names.py does for the command line.

import { fromText } from "./bytes.js";
import { findSubscription, findTopic, readable } from "./names.js";

const OTHER_KIND = /^(consumer-group|transactional-id|mqtt-topic|redis-channel):/;
const STORABLE = /^[\w.-]*$/;

/** @param {string} name */
function escapedBytes(name) {
  return name.replace(/^_|[^\w-]/gu, (character) =>
    Array.from(fromText(character), (byte) => `.${byte.toString(16).padStart(2, "0")}`)
      .join("")
      .toUpperCase(),
  );
}

/** @param {string} name */
function storedName(name) {
  return STORABLE.test(name) ? name : `${escapedBytes(name)}.esc`;
}

/** Returns the stored form of a topic, a queue or a pattern, none of which has to exist yet.
 * @param {string} text */
export async function storedResource(text) {
  if (OTHER_KIND.test(text)) return text;
  const [, stem, wildcard] = /^([^*]*)(\*{0,2})$/.exec(await findTopic(text)) ?? [];
  if (stem === undefined) return text;
  const slash = stem.indexOf("/", 1); // A virtual host may begin with a slash.
  const namespace = slash < 0 ? "" : `${storedName(stem.slice(0, slash))}/`;
  const name = stem.slice(slash + 1);
  if (!wildcard) return namespace + storedName(name);
  return (
    namespace + (STORABLE.test(name) || wildcard === "**" ? name : escapedBytes(name)) + wildcard
  );
}

/** @param {string} text */
export async function storedSubscription(text) {
  return text.includes("*") ? text : storedName(await findSubscription(text));
}

/** Reverses `storedResource`.
 * @param {string} stored */
export function readableResource(stored) {
  const [, namespace, prefix] = /^([\w.-]+\/)([\w.-]+)\*$/.exec(stored) ?? [];
  const given = prefix && readable(`${prefix}.esc`);
  const isEscaped = given && !STORABLE.test(given) && escapedBytes(given) === prefix;
  return isEscaped ? `${readable(namespace)}${given}*` : readable(stored);
}
