// Keeps the current view and its state in the URL's fragment, so that every state has a link.

import { Store, useStore } from "./store.js";

/** @typedef {Record<string, string | number | undefined>} Params */
/** @typedef {{path: string[], params: Record<string, string>}} Route */

/** @returns {Route} */
function parse() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  const params = Object.fromEntries(new URLSearchParams(query.join("?")));
  try {
    return { path: path.split("/").filter(Boolean).map(decodeURIComponent), params };
  } catch {
    return { path: [path], params };
  }
}

const route = new Store(parse());
addEventListener("hashchange", () => route.set(parse()));

export function useRoute() {
  return useStore(route);
}

/** Builds a link. Parameters that are undefined or empty are left out.
 * @param {(string | number)[]} path
 * @param {Params} params */
export function href(path, params = {}) {
  const given = Object.entries(params).filter(([, value]) => value !== undefined && value !== "");
  const query = new URLSearchParams(given.map(([name, value]) => [name, String(value)])).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${query ? `?${query}` : ""}`;
}

/** Builds a link to the current view with some parameters changed.
 * @param {Params} changes */
export function hrefWith(changes) {
  return href(route.value.path, { ...route.value.params, ...changes });
}

/** Changes parameters of the current view without adding to the browser's history.
 * @param {Params} changes */
export function setParams(changes) {
  history.replaceState(null, "", hrefWith(changes));
  route.set(parse());
}

/** @param {string} link */
export function navigate(link) {
  location.hash = link;
}

/** @param {string} topic
 * @param {string} [tab]
 * @param {Params} [params] */
export function topicHref(topic, tab, params) {
  return href(["topics", topic, ...(tab ? [tab] : [])], params);
}

/** @param {string} topic
 * @param {string} name
 * @param {string} [tab]
 * @param {Params} [params] */
export function subscriptionHref(topic, name, tab, params) {
  return href(["subscriptions", topic, name, ...(tab ? [tab] : [])], params);
}

/** @param {string} id */
export function transactionHref(id) {
  return href(["transactions", id]);
}

/** @param {{namespace: string, name: string}} queue
 * @param {string} [tab]
 * @param {Params} [params] */
export function queueHref({ namespace, name }, tab, params) {
  return href(["queues", namespace, name, ...(tab ? [tab] : [])], params);
}

/** @param {string} name */
export function groupHref(name) {
  return href(["groups", name]);
}

/** @param {{namespace: string, name: string}} exchange */
export function exchangeHref({ namespace, name }) {
  return href(["routing", "bindings"], { namespace, source: name });
}

/** @param {string} topic
 * @param {{partition: number, offset: number}} position */
export function traceHref(topic, { partition, offset }) {
  return href(["trace"], { topic, position: `${partition}:${offset}` });
}
