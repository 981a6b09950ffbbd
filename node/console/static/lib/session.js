// Tracks who is signed in. The node enforces ACLs; `can` only keeps the console from offering
// actions that would be denied.

import { ApiError, rejection, request, security } from "./api.js";
import { readable } from "./names.js";
import { refresh } from "./query.js";
import { Store } from "./store.js";

/** @typedef {object} Session
 * @property {boolean} auth_required
 * @property {string | null} principal
 * @property {string} [display_name] What the identity provider calls the person.
 * @property {"offered" | "only"} [single_sign_on]
 * @property {string} [session_ended] Why the cookie's session has ended.
 * @property {string} [session_unavailable] Why it cannot be used for now.
 * @property {number} node_id
 * @property {string} version
 * @property {Api.WhoAmIResponse} [identity] Absent while a login is required. */

export const session = new Store(/** @type {Session | undefined} */ (undefined));

/** Why the sign-in page is shown to somebody who was signed in, or an empty string. */
export const endNotice = new Store("");

const ENDED = "the session has ended";
// The browser deletes the cookie in both cases, so no node can tell which it was.
const ENDED_WITHOUT_COOKIE = `${ENDED}: it has reached its time limit, or was ended in another tab`;
// This outlives the visit to the identity provider's sign-out page.
const FAILURE_KEY = `quorumq-sign-out ${location.pathname.replace(/index\.html$/, "")}`;

/** Why the latest sign-out has not reached all nodes, or null. */
export const signOutFailure = sessionStorage.getItem(FAILURE_KEY);
sessionStorage.removeItem(FAILURE_KEY);

// All tabs share one cookie, so each tells the others when it has found another user there.
const otherTabs = new BroadcastChannel("quorumq-session");
otherTabs.onmessage = () => loadSession().catch(() => {}); // The next poll tries again.

/** Whose data the page has shown, even if that session has ended since.
 * @type {string | undefined} */
let shownPrincipal;

export async function loadSession() {
  /** @type {Session} */
  const loaded = await request("GET", "session");
  if (loaded.session_ended) endNotice.set(loaded.session_ended);
  if (loaded.session_unavailable && session.value?.identity) return session.value;
  if (loaded.principal !== null || !loaded.auth_required) {
    loaded.identity = await security("WhoAmI", {});
  }
  if (!isSigningOut && JSON.stringify(loaded) !== JSON.stringify(session.value)) adopt(loaded);
  return loaded;
}

/** @param {Session} loaded */
function adopt(loaded) {
  const before = session.value;
  const principal = loaded.identity?.principal;
  shownPrincipal ??= principal;
  if (principal !== undefined && principal !== shownPrincipal) {
    location.reload(); // This discards the former user's data and forms.
    return;
  }
  if (before?.principal && !loaded.identity && !endNotice.value)
    endNotice.set(ENDED_WITHOUT_COOKIE);
  session.set(loaded);
  if (principal !== before?.identity?.principal || !before) otherTabs.postMessage("changed");
  // Queries that were denied are not repeated otherwise, and others may now return less.
  if (before?.identity && loaded.identity && rightsOf(before) !== rightsOf(loaded)) refresh();
}

/** @param {Session} session */
function rightsOf({ identity }) {
  return JSON.stringify([identity?.unrestricted, identity?.acls, identity?.denies]);
}

/** @param {{user: string, password: string} | {token: string}} credentials */
export async function signIn(credentials) {
  await request("POST", "session", credentials);
  await checkCookie();
}

export async function checkCookie() {
  if ((await request("GET", "session")).principal === null) {
    throw new Error("The browser did not keep the session cookie. Allow cookies for this site.");
  }
}

/** Throws if no node has answered. */
export async function signOut() {
  isSigningOut = true;
  let answer;
  try {
    answer = await request("DELETE", "session");
  } catch (error) {
    // If other nodes have ended the session, the provider's must end too.
    if (!(error instanceof ApiError && error.reason === "NO_LEADER")) {
      isSigningOut = false;
      throw error;
    }
    sessionStorage.setItem(FAILURE_KEY, error.message);
    answer = error.body;
  }
  // Either way, the browser discards everything that the previous user was shown.
  if (answer.sign_out_url) location.replace(answer.sign_out_url);
  else location.reload();
}

let isSigningOut = false;
let isConfirming = false;

// One rejection does not prove that the session has ended, and leaving the page discards its forms.
rejection.subscribe(async () => {
  if (!session.value?.identity || isSigningOut || isConfirming) return;
  const message = rejection.value?.message ?? "";
  isConfirming = true;
  try {
    await loadSession();
    if (endNotice.value === ENDED_WITHOUT_COOKIE && message.startsWith(ENDED))
      endNotice.set(message);
  } catch {
    // The next rejection causes another attempt.
  } finally {
    isConfirming = false;
  }
});

/** Returns whether the user's ACL entries allow an action.
 * @param {"PRODUCE" | "CONSUME" | "DESCRIBE" | "ADMIN"} action
 * @param {string} [topic] Absent for the cluster, and `*` for at least one topic.
 * @param {string} [subscription] */
export function can(action, topic, subscription) {
  const identity = session.value?.identity;
  if (!identity || identity.unrestricted) return Boolean(identity);
  if (identity.denies.some((entry) => refuses(entry, action, topic, subscription))) return false;
  return identity.acls.some((entry) => {
    const granted = entry.action.replace("ACL_ACTION_", "");
    // These do not include DESCRIBE.
    if (["CREATE", "IDEMPOTENT_WRITE", "CLUSTER_ACTION"].includes(granted)) return false;
    if (granted !== action && granted !== "ADMIN" && action !== "DESCRIBE") return false;
    if (entry.cluster || topic === undefined) return entry.cluster;
    if (topic === "*") return true;
    return covers(entry.topic, topic) && ["", subscription].includes(entry.subscription);
  });
}

/** Returns whether a deny entry certainly applies. The node decides the other cases.
 * @param {Api.AclEntry} entry
 * @param {string} action
 * @param {string} [topic]
 * @param {string} [subscription] */
function refuses(entry, action, topic, subscription) {
  const denied = entry.action.replace("ACL_ACTION_", "").replace(/^READ$/, "CONSUME");
  if (denied !== action && denied !== "ADMIN") return false;
  if (entry.cluster || topic === undefined) return entry.cluster && topic === undefined;
  const isCovered = topic === "*" ? entry.topic === "*/*" : covers(entry.topic, topic);
  return isCovered && ["", subscription].includes(entry.subscription);
}

/** @param {string} pattern
 * @param {string} topic */
function covers(pattern, topic) {
  if (pattern === "*/*") return true;
  const [full, name] = [fullName(pattern), fullName(topic)];
  if (full.endsWith("**")) return readable(name).startsWith(readable(full.slice(0, -2)));
  if (!full.endsWith("*")) return name === full;
  return [name, readable(name)].some((it) => it.startsWith(full.slice(0, -1)));
}

/** @param {string} topic */
export function fullName(topic) {
  return topic.includes("/") ? topic : `default/${topic}`;
}
