// Lists the virtual hosts with their settings and limits.

import { empty, loaded } from "../components/states.js";
import { numeric, table } from "../components/table.js";
import { request } from "../lib/api.js";
import { NONE } from "../lib/format.js";
import { readable } from "../lib/names.js";
import { SLOW_MS, useQuery } from "../lib/query.js";

/** @typedef {{name: string, description: string, tags: string[], default_queue_type: string,
 *   limits?: Record<string, number>}} VirtualHost */

/** @param {VirtualHost} host */
function nameOf({ name }) {
  return name === "/" ? "default (/ in AMQP)" : readable(name);
}

/** @type {import("../components/table.js").Column<VirtualHost>[]} */
const COLUMNS = [
  { label: "Virtual host", cell: nameOf, sort: nameOf },
  { label: "Default queue type", cell: (it) => it.default_queue_type },
  numeric("Queue limit", (it) => it.limits?.["max-queues"]),
  numeric("Connection limit", (it) => it.limits?.["max-connections"]),
  { label: "Tags", cell: (it) => it.tags.join(", ") || NONE },
  { label: "Description", kind: "wide", cell: (it) => it.description || NONE },
];

/** Reads RabbitMQ's management API, whose paths are one level above those of the console's API.
 * @param {AbortSignal} signal
 * @returns {Promise<VirtualHost[]>} */
async function load(signal) {
  /** @type {VirtualHost[]} */
  const hosts = await request("GET", "../vhosts?disable_stats=true", undefined, signal);
  /** @type {{vhost: string, value: Record<string, number>}[]} */
  const limited = await request("GET", "../vhost-limits", undefined, signal);
  const limits = new Map(limited.map((it) => [it.vhost, it.value]));
  return hosts.map((it) => ({ ...it, limits: limits.get(it.name) }));
}

export function VirtualHosts() {
  return loaded(useQuery([], load, SLOW_MS), (rows) =>
    table({
      label: "Virtual hosts",
      rows,
      id: (it) => it.name,
      search: (it) => `${nameOf(it)} ${it.tags.join(" ")} ${it.description}`,
      empty: empty("routing", "No virtual hosts", "A virtual host is a namespace."),
      columns: COLUMNS,
    }),
  );
}
