// Calls the HTTP API of the node that served the page.

import { Store } from "./store.js";

// Nodes answer within their default deadline of 10 s, except for CreateTopic.
const RESPONSE_TIMEOUT_MS = 20_000;
const PAGE_SIZE_MAX = 1000;
// There may be a million topics, subscriptions and queues. Their lists end after so many pages.
const PAGES_MAX = 10;

/** Whether the serving node answered the latest request. */
export const reachable = new Store(true);

/** The latest response that asked for a login. */
export const rejection = new Store(/** @type {ApiError | undefined} */ (undefined));

export class ApiError extends Error {
  /** @param {{reason: string, message: string, outcome_known?: boolean}} error
   * @param {any} [body] The whole response. */
  constructor(error, body) {
    super(error.message);
    this.body = body;
    this.reason = error.reason;
    this.outcomeKnown = error.outcome_known ?? true;
  }
}

/** Sends one request and returns its JSON body. Throws ApiError unless `signal` aborts it.
 * @param {string} method
 * @param {string} path
 * @param {unknown} [body]
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>} */
export async function request(method, path, body, signal, timeoutMs = RESPONSE_TIMEOUT_MS) {
  const timeout = AbortSignal.timeout(timeoutMs);
  let response;
  let text;
  try {
    response = await fetch(`api/v1/${path}`, {
      method,
      headers: method === "GET" ? {} : { "Content-Type": "application/json" },
      body: body === undefined ? undefined : JSON.stringify(body),
      signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
    });
    text = await response.text();
  } catch (error) {
    throw signal?.aborted ? error : unreachable("The node does not answer.");
  }
  const parsed = parseJson(text);
  // RabbitMQ's management API has an error format of its own.
  if (typeof parsed?.error === "string" && typeof parsed.reason === "string") {
    parsed.error = { reason: parsed.error.toUpperCase(), message: parsed.reason };
  }
  if (!response.ok && !parsed?.error?.reason) {
    throw unreachable(`A proxy in front of the node answered with status ${response.status}.`);
  }
  reachable.set(true);
  if (response.ok) return parsed;
  const error = new ApiError(parsed.error, parsed);
  if (response.status === 401 && !path.startsWith("session")) rejection.set(error);
  throw error;
}

/** @param {string} message */
function unreachable(message) {
  reachable.set(false);
  return new ApiError({ reason: "UNREACHABLE", message, outcome_known: false });
}

/** @param {string} text */
function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** @template T
 * @typedef {{[K in keyof T]?: Sparse<T[K]>}} Sparse */

/** @template {keyof Api.AdminService} K
 * @param {K} rpc
 * @param {Sparse<Api.AdminService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.AdminService[K][1]>} */
export function admin(rpc, body, signal) {
  return request("POST", `admin/${rpc}`, body, signal);
}

/** @template {keyof Api.SecurityService} K
 * @param {K} rpc
 * @param {Sparse<Api.SecurityService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.SecurityService[K][1]>} */
export function security(rpc, body, signal) {
  return request("POST", `security/${rpc}`, body, signal);
}

/** @template {keyof Api.RoutingService} K
 * @param {K} rpc
 * @param {Sparse<Api.RoutingService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.RoutingService[K][1]>} */
export function routing(rpc, body, signal) {
  return request("POST", `routing/${rpc}`, body, signal);
}

/** @template {keyof Api.TransactionService} K
 * @param {K} rpc
 * @param {Sparse<Api.TransactionService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.TransactionService[K][1]>} */
export function transactions(rpc, body, signal) {
  return request("POST", `transactions/${rpc}`, body, signal);
}

/** @template {keyof Api.ScheduleService} K
 * @param {K} rpc
 * @param {Sparse<Api.ScheduleService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.ScheduleService[K][1]>} */
export function schedules(rpc, body, signal) {
  return request("POST", `schedules/${rpc}`, body, signal);
}

/** @template {keyof Api.PolicyService} K
 * @param {K} rpc
 * @param {Sparse<Api.PolicyService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.PolicyService[K][1]>} */
export function policies(rpc, body, signal) {
  return request("POST", `policies/${rpc}`, body, signal);
}

/** @template {keyof Api.MirrorService} K
 * @param {K} rpc
 * @param {Sparse<Api.MirrorService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.MirrorService[K][1]>} */
export function mirrors(rpc, body, signal) {
  return request("POST", `mirrors/${rpc}`, body, signal);
}

/** @template {keyof Api.MqttService} K
 * @param {K} rpc
 * @param {Sparse<Api.MqttService[K][0]>} body
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.MqttService[K][1]>} */
export function mqtt(rpc, body, signal) {
  return request("POST", `mqtt/${rpc}`, body, signal);
}

/** Fetches the pages of a list until it ends, has at least `limit` items or has taken `pages`.
 * @param {(paging: {page_size: number, page_token: string}) => Promise<any>} fetchPage
 * @param {string} field The field of a page that holds its items.
 * @returns {Promise<any[]>} */
export async function listAll(fetchPage, field, limit = Infinity, pages = Infinity) {
  const items = [];
  let [token, fetched] = ["", 0];
  do {
    const page = await fetchPage({ page_size: Math.min(limit, PAGE_SIZE_MAX), page_token: token });
    items.push(...page[field]);
    token = page.next_page_token;
    fetched += 1;
  } while (token && items.length < limit && fetched < pages);
  return items;
}

/** @param {AbortSignal} [signal]
 * @returns {Promise<Api.TopicInfo[]>} */
export function listTopics(signal, name_contains = "", limit = Infinity) {
  return listAll(
    (paging) => admin("ListTopics", { name_contains, ...paging }, signal),
    "topics",
    limit,
    PAGES_MAX,
  );
}

/** @param {string} topic Empty for all topics.
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.SubscriptionInfo[]>} */
export function listSubscriptions(topic, signal, name_contains = "", limit = Infinity) {
  return listAll(
    (paging) => admin("ListSubscriptions", { topic, name_contains, ...paging }, signal),
    "subscriptions",
    limit,
    topic ? Infinity : 2 * PAGES_MAX,
  );
}

/** @param {AbortSignal} [signal]
 * @returns {Promise<Api.QueueInfo[]>} */
export function listQueues(signal, name_contains = "", limit = Infinity) {
  return listAll(
    (paging) => routing("ListQueues", { all_namespaces: true, name_contains, ...paging }, signal),
    "queues",
    limit,
    PAGES_MAX,
  );
}

/** @param {AbortSignal} signal
 * @returns {Promise<Api.ExchangeInfo[]>} */
export function listExchanges(signal) {
  return listAll(
    (paging) => routing("ListExchanges", { all_namespaces: true, ...paging }, signal),
    "exchanges",
  );
}

/** @param {AbortSignal} [signal]
 * @returns {Promise<Api.ConsumerGroupInfo[]>} */
export function listGroups(signal) {
  return listAll((paging) => admin("ListConsumerGroups", paging, signal), "groups");
}

/** A proxy may decode a slash and then remove the segments `.` and `..`, so a colon replaces it.
 * @param {string} topic With its namespace. */
export function recordsPath(topic) {
  return `topics/${encodeURIComponent(topic.replace("/", ":"))}/records`;
}
