// Jumps to a view, topic, subscription, queue, consumer group, exchange or node by name, or to the
// events of a deleted one.

import {
  admin,
  listExchanges,
  listGroups,
  listQueues,
  listSubscriptions,
  listTopics,
} from "../lib/api.js";
import { enumLabel, qualifiedName, shortName, subscriptionLabel } from "../lib/format.js";
import { hashedNames, searchFor } from "../lib/names.js";
import { useQuery } from "../lib/query.js";
import {
  exchangeHref,
  groupHref,
  href,
  navigate,
  queueHref,
  subscriptionHref,
  topicHref,
} from "../lib/router.js";
import { useStore } from "../lib/store.js";
import { html, useEffect, useMemo, useState } from "../lib/ui.js";
import { closeDialog, Dialog } from "./dialog.js";
import { icon } from "./icon.js";

/** @typedef {{label: string, kind: string, symbol: import("./icon.js").IconName, link: string}} Destination */

const SHOWN_MAX = 30;
const LOADED_MAX = 1000;
const DELETED_KINDS = ["Queue", "Topic", "Subscription", "Exchange"];

/** @type {(symbol: Destination["symbol"], label: string, kind: string, link: string) => Destination} */
const to = (symbol, label, kind, link) => ({ symbol, label, kind, link });

/** @param {AbortSignal} signal
 * @param {string} name_contains
 * @param {number} limit */
async function listDeletions(signal, name_contains, limit) {
  const request = { all_namespaces: true, only_deletions: true, name_contains, page_size: limit };
  return (await admin("ListEvents", request, signal)).events;
}

/** Returns one destination for each deleted resource that has not been created again.
 * @param {Api.Event[]} deletions
 * @param {Destination[]} existing */
function deletedResources(deletions, existing) {
  const seen = new Set(existing.map((it) => `${it.kind} ${it.label}`));
  return deletions.flatMap((it) => {
    const kind = enumLabel(it.scope);
    const label =
      kind === "Subscription" ? subscriptionLabel(it.topic, it.subscription) : qualifiedName(it);
    if (!DELETED_KINDS.includes(kind) || seen.has(`${kind} ${label}`)) return [];
    seen.add(`${kind} ${label}`);
    const link = kind === "Queue" ? queueHref(it, "events") : href(["events"], { name: it.name });
    return to("events", label, `Deleted ${kind.toLowerCase()}`, link);
  });
}

/** Loads the first names of a list. If there may be more, the node searches them for a word.
 * @template T
 * @param {(signal: AbortSignal, word: string, limit: number) => Promise<T[]>} list
 * @param {string} word */
function useNames(list, word) {
  const first = useQuery([], (signal) => list(signal, "", LOADED_MAX));
  const isSearched = word !== "" && (first.data?.length ?? 0) >= LOADED_MAX;
  const found = useQuery(isSearched ? [word] : null, (signal) => list(signal, word, LOADED_MAX));
  return isSearched ? found : first;
}

/** Loads the lists separately, so that a long or failing one does not hold up the others.
 * @param {string} word */
function useDestinations(word) {
  const queues = useNames(listQueues, word);
  const groups = useQuery([], listGroups);
  const exchanges = useQuery([], listExchanges);
  const topics = useNames(listTopics, word);
  const subscriptions = useNames((...rest) => listSubscriptions("", ...rest), word);
  const metadata = useQuery([], (signal) => admin("GetMetadata", {}, signal));
  const deletions = useNames(listDeletions, word);
  const names = useStore(hashedNames);
  const queries = [queues, groups, exchanges, topics, subscriptions, metadata, deletions];
  const found = useMemo(() => {
    const ofQueues = new Set(queues.data?.map((it) => `${it.topic} ${it.subscription}`));
    return [
      queues.data?.map((it) => to("queues", qualifiedName(it), "Queue", queueHref(it))),
      groups.data?.map(({ name }) => to("groups", name, "Consumer group", groupHref(name))),
      exchanges.data
        ?.filter((it) => it.name)
        .map((it) => to("routing", qualifiedName(it), "Exchange", exchangeHref(it))),
      topics.data?.map(({ name }) => to("topics", shortName(name), "Topic", topicHref(name))),
      subscriptions.data
        ?.filter(({ topic, name }) => !ofQueues.has(`${topic} ${name}`))
        .map(({ topic, name }) =>
          to(
            "subscriptions",
            subscriptionLabel(topic, name),
            "Subscription",
            subscriptionHref(topic, name),
          ),
        ),
      metadata.data?.nodes.map(({ node_id }) =>
        to("nodes", `Node ${node_id}`, "Node", href(["nodes", node_id])),
      ),
    ].flatMap((it) => it ?? []);
  }, [names, ...queries.map((it) => it.data)]);
  const deleted = useMemo(() => deletedResources(deletions.data ?? [], found), [found]);
  const isComplete = queries.every((it) => it.data || it.error);
  return { found, deleted, isComplete, error: queries.find((it) => it.error)?.error };
}

/** @param {{views: Destination[]}} props */
export function Palette({ views }) {
  const [text, setText] = useState("");
  const [cursor, setCursor] = useState(0);
  const words = text.split(/\s+/);
  const searches = words.map(searchFor);
  const longest = words.reduce((one, other) => (other.length > one.length ? other : one));
  const { found, deleted, isComplete, error } = useDestinations(longest);
  /** @param {Destination[]} destinations */
  const matching = (destinations) =>
    destinations
      .filter(({ label }) => searches.every((isFoundIn) => isFoundIn(label)))
      .sort((a, b) => (text ? a.label.length - b.label.length : 0))
      .slice(0, SHOWN_MAX);
  const matches = [...matching([...views, ...found]), ...(text ? matching(deleted) : [])];
  useEffect(() => {
    document.getElementById(`destination-${cursor}`)?.scrollIntoView({ block: "nearest" });
  }, [cursor]);

  /** @param {Destination} destination */
  function go({ link }) {
    closeDialog();
    navigate(link);
  }
  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!matches.length || (!step && event.key !== "Enter")) return;
    event.preventDefault();
    if (step) setCursor((cursor + step + matches.length) % matches.length);
    else go(matches[cursor]);
  }
  /** @param {{currentTarget: HTMLInputElement}} event */
  function onInput(event) {
    setText(event.currentTarget.value);
    setCursor(0);
  }
  const status = error?.message ?? (isComplete ? "Nothing matches." : "Loading names…");
  return html`<${Dialog} title="Jump to" kind="palette">
    <input autofocus role="combobox" aria-label="Name" aria-expanded="true" aria-controls="destinations"
      aria-activedescendant="destination-${cursor}" placeholder="A view, topic, queue, group, exchange or node"
      value=${text} onInput=${onInput} onKeyDown=${onKeyDown} />
    <ul aria-busy=${!isComplete} id="destinations" role="listbox" aria-label="Destinations">
      ${matches.map(
        (it, index) =>
          html`<li id="destination-${index}" role="option" aria-selected=${index === cursor} onClick=${() => go(it)}>
            ${icon(it.symbol)}<span class="name">${it.label}</span><span class="muted">${it.kind}</span>
          </li>`,
      )}
    </ul>
    ${(error || !matches.length) && html`<p class="padded muted" role="status">${status}</p>`}
  <//>`;
}
