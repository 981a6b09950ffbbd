// Maps routes to views, and shows the login form while the node requires one.

import { Shell } from "./components/shell.js";
import { loaded } from "./components/states.js";
import { hashedNames } from "./lib/names.js";
import { NORMAL_MS, useQuery } from "./lib/query.js";
import { fullName, loadSession, session } from "./lib/session.js";
import { finishSignIn, signInFailure } from "./lib/single-sign-on.js";
import { useStore } from "./lib/store.js";
import { html, render, useState } from "./lib/ui.js";
import { Access } from "./views/access.js";
import { Charts } from "./views/charts.js";
import { ConnectionView } from "./views/connection.js";
import { Connections } from "./views/connections.js";
import { DeadLetterTopics } from "./views/dead-letter-topics.js";
import { DeadLetters } from "./views/dead-letters.js";
import { Definitions } from "./views/definitions.js";
import { Events } from "./views/events.js";
import { Group } from "./views/group.js";
import { Groups } from "./views/groups.js";
import { Login } from "./views/login.js";
import { Mirror, Mirrors } from "./views/mirrors.js";
import { Mqtt } from "./views/mqtt.js";
import { NodeView } from "./views/node.js";
import { Nodes } from "./views/nodes.js";
import { Operations } from "./views/operations.js";
import { Overview } from "./views/overview.js";
import { Policies } from "./views/policies.js";
import { Protocols } from "./views/protocols.js";
import { Queue } from "./views/queue.js";
import { Queues } from "./views/queues.js";
import { Routing } from "./views/routing.js";
import { Schedules } from "./views/schedules.js";
import { Subscription } from "./views/subscription.js";
import { Subscriptions } from "./views/subscriptions.js";
import { Topic } from "./views/topic.js";
import { Topics } from "./views/topics.js";
import { Trace } from "./views/trace.js";
import { Transaction, Transactions } from "./views/transactions.js";

/** @type {import("./components/shell.js").Menu} */
const MENU = {
  Monitoring: [
    { id: "overview", label: "Overview", view: () => html`<${Overview} />` },
    { id: "charts", label: "Charts", view: () => html`<${Charts} />` },
    { id: "events", label: "Events", view: () => html`<${Events} />` },
    { id: "trace", label: "Trace", view: () => html`<${Trace} />` },
  ],
  Messaging: [
    {
      id: "topics",
      label: "Topics",
      view: ([topic, tab]) =>
        topic ? html`<${Topic} name=${fullName(topic)} tab=${tab} />` : html`<${Topics} />`,
    },
    {
      id: "subscriptions",
      label: "Subscriptions",
      view: ([topic, name, tab]) =>
        name
          ? html`<${Subscription} topic=${fullName(topic)} name=${name} tab=${tab} />`
          : html`<${Subscriptions} />`,
    },
    {
      id: "queues",
      label: "Queues",
      view: ([namespace, name, tab]) =>
        name
          ? html`<${Queue} namespace=${namespace} name=${name} tab=${tab} />`
          : html`<${Queues} />`,
    },
    {
      id: "dead-letters",
      label: "Dead letters",
      view: ([topic]) =>
        topic ? html`<${DeadLetters} topic=${fullName(topic)} />` : html`<${DeadLetterTopics} />`,
    },
    {
      id: "routing",
      label: "Routing",
      view: ([tab]) => html`<${Routing} tab=${tab} />`,
    },
    { id: "schedules", label: "Schedules", view: () => html`<${Schedules} />` },
    { id: "policies", label: "Policies", view: () => html`<${Policies} />` },
  ],
  Clients: [
    {
      id: "connections",
      label: "Connections",
      view: ([id]) => (id ? html`<${ConnectionView} id=${id} />` : html`<${Connections} />`),
    },
    {
      id: "groups",
      label: "Consumer groups",
      view: ([name]) => (name ? html`<${Group} name=${name} />` : html`<${Groups} />`),
    },
    {
      id: "transactions",
      label: "Transactions",
      view: ([id]) => (id ? html`<${Transaction} id=${id} />` : html`<${Transactions} />`),
    },
    { id: "mqtt", label: "MQTT", view: ([tab]) => html`<${Mqtt} tab=${tab} />` },
    { id: "protocols", label: "Protocols", view: ([name]) => html`<${Protocols} name=${name} />` },
  ],
  Cluster: [
    {
      id: "nodes",
      label: "Nodes",
      view: ([id]) => (id ? html`<${NodeView} id=${Number(id)} />` : html`<${Nodes} />`),
    },
    {
      id: "mirrors",
      label: "Mirrors",
      view: ([name]) => (name ? html`<${Mirror} name=${name} />` : html`<${Mirrors} />`),
    },
    { id: "operations", label: "Operations", view: () => html`<${Operations} />` },
    { id: "definitions", label: "Definitions", view: () => html`<${Definitions} />` },
    { id: "access", label: "Access", view: ([tab]) => html`<${Access} tab=${tab} />` },
  ],
};

function App() {
  const current = useStore(session);
  useStore(hashedNames);
  const first = useQuery([], loadSession, NORMAL_MS); // It also notices changed rights.
  const [wantsLogin, setWantsLogin] = useState(false);
  if (!current) return html`<main class="standalone card">${loaded(first, () => null)}</main>`;
  // Where no login is required, a failed single sign-on would otherwise go unnoticed.
  const hasFailed = signInFailure.value && current.principal === null;
  if (!current.identity || wantsLogin || hasFailed)
    return html`<${Login} nodeId=${current.node_id} />`;
  return html`<${Shell} session=${current} menu=${MENU} onSignIn=${() => setWantsLogin(true)} />`;
}

await finishSignIn();
render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById("app")));
