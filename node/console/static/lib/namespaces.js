// Finds the namespace that a user means. AMQP clients call it a virtual host, and may give it a
// name such as `/prod` or `shop/eu`, which is stored in an escaped form.

import { admin, request } from "./api.js";
import { readable, storedName } from "./names.js";

const SLASHES_MAX = 4;

/** Returns the names of the virtual hosts that the user may see. A hashed one is not restored.
 * @returns {Promise<string[]>} */
async function listHosts() {
  /** @type {{name: string}[]} */
  const hosts = await request("GET", "../vhosts?disable_stats=true&columns=name");
  return hosts.map((it) => it.name);
}

/** Returns the stored form of a namespace, whether or not it is in use.
 * @param {string} text */
export function storedNamespace(text) {
  return text === "/" ? "default" : storedName(text);
}

/** Returns the stored form of a namespace that is in use, or else undefined.
 * @param {string} text
 * @param {string[]} hosts */
async function findInUse(text, hosts) {
  const namespace = storedNamespace(text);
  if (namespace === "default") return namespace;
  const hashed = hosts.find((it) => it.endsWith(".sha") && readable(it) === text);
  if (hashed) return hashed;
  // The virtual hosts leave out a namespace that has only topics.
  if (namespace.length <= 200) {
    const { topics } = await admin("ListTopics", { namespace, page_size: 1 });
    if (topics.length) return namespace;
  }
  if (!hosts.includes(readable(text))) return undefined;
  // Unlike native clients, AMQP escapes a leading underscore.
  return text.startsWith("_") ? storedName(text, true) : namespace;
}

/** Returns the stored form of a typed namespace, which may be new. Throws if it is new and differs
 * from a virtual host only in case or in slashes at its ends, which is most likely a mistake.
 * @param {string | undefined} text */
export async function findNamespace(text) {
  if (!text) return "default";
  const hosts = await listHosts();
  const found = await findInUse(text, hosts);
  if (found) return found;
  /** @param {string} name */
  const simplified = (name) => name.toLowerCase().replace(/^\/+|\/+$/g, "");
  const similar = [...hosts, "default"].find((it) => simplified(it) === simplified(text));
  if (similar) throw new Error(`There is no namespace ${text}. Did you mean ${similar}?`);
  return storedNamespace(text);
}

/** @typedef {{namespace: string, name: string}} Named The namespace is in its stored form. */

/** Returns each way to read a text as NAMESPACE/NAME with a namespace that is in use.
 * @param {string} text
 * @returns {Promise<Named[]>} */
export async function splitByKnownNamespaces(text) {
  // A virtual host may begin with a slash, and may contain more.
  const slashes = [...text.matchAll(/(?<!^)\//g)].slice(0, SLASHES_MAX).map((it) => it.index);
  const hosts = slashes.length ? await listHosts() : [];
  const found = [];
  for (const slash of slashes) {
    const namespace = await findInUse(text.slice(0, slash), hosts);
    if (namespace) found.push({ namespace, name: text.slice(slash + 1) });
  }
  return found;
}

/** Resolves the fields Namespace and Name of a form. If the first is empty, the name may begin
 * with a namespace that is in use, as it does in lists.
 * @param {string | undefined} namespace
 * @param {string} name
 * @returns {Promise<Named>} */
export async function locate(namespace, name) {
  if (namespace) return { namespace: await findNamespace(namespace), name };
  const found = await splitByKnownNamespaces(name);
  if (found.length > 1) {
    const names = found.map((it) => readable(it.namespace)).join(" and ");
    throw new Error(`${name} fits ${names}. Enter the namespace in its own field.`);
  }
  return found[0] ?? { namespace: "default", name };
}

/** Returns the stored name for a topic that is to be created.
 * @param {string} text */
export async function newTopicName(text) {
  const slash = text.lastIndexOf("/");
  if (slash < 1) return text;
  return `${await findNamespace(text.slice(0, slash))}/${text.slice(slash + 1)}`;
}
