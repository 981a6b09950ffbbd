// Converts the names and patterns of ACL entries between what users write and the stored form, as
// `acl_pattern` in node/cli/framework/given_names.py does for the command line.

import {
  escapedBytes,
  findSubscription,
  findTopic,
  readable,
  STORABLE,
  storedName,
} from "./names.js";
import { splitByKnownNamespaces, storedNamespace } from "./namespaces.js";

const WITHOUT_NAMESPACE = /^(consumer-group|transactional-id):/;
const CHANNEL_KIND = /^(mqtt-topic|redis-channel):/;

/** Returns the stored form of a topic, a queue or a pattern, none of which has to exist yet.
 * @param {string} text */
export async function storedResource(text) {
  if (WITHOUT_NAMESPACE.test(text)) return text;
  const kind = CHANNEL_KIND.exec(text)?.[0];
  if (kind) {
    const rest = text.slice(kind.length);
    return kind + (rest.startsWith("*") ? rest : await inNamespace(rest, (name) => name));
  }
  const [, stem, wildcard] = /^([^*]*)(\*{0,2})$/.exec(await findTopic(text)) ?? [];
  if (stem === undefined) return text;
  if (!wildcard) return inNamespace(stem, (name) => storedName(name));
  return inNamespace(
    stem,
    (name) => (STORABLE.test(name) || wildcard === "**" ? name : escapedBytes(name)) + wildcard,
  );
}

/** Converts `[NAMESPACE/]NAME`. The namespace is the one that is in use, or else the shortest.
 * Throws if several are in use, because a right in the wrong one would go unnoticed.
 * @param {string} text
 * @param {(name: string) => string} convertName */
async function inNamespace(text, convertName) {
  const slash = text.indexOf("/", 1); // A virtual host may begin with a slash.
  if (slash < 0) return convertName(text);
  // The stored form of a namespace, like that of `default`, leaves no doubt where it ends.
  const isCertain = /^(default|.*\.(esc|sha))$/.test(text.slice(0, slash));
  const found = isCertain ? [] : await splitByKnownNamespaces(text);
  const known = found.map((it) => `${it.namespace}/${convertName(it.name)}`);
  if (known.includes(text)) return text;
  if (known.length > 1)
    throw new Error(`That fits several namespaces. Write ${known.join(" or ")}.`);
  const shortest = storedNamespace(text.slice(0, slash));
  return known[0] ?? `${shortest}/${convertName(text.slice(slash + 1))}`;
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
