// Runs stompjs with its default settings. STOMP_URLS lists the nodes, as stomp:// or ws:// URLs.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { EventEmitter, on } from "node:events";
import { env } from "node:process";
import { afterEach, test } from "node:test";
import { URL } from "node:url";

import { Client } from "@stomp/stompjs";
import { TCPWrapper } from "@stomp/tcp-wrapper";
import { WebSocket } from "ws";

// Node.js has a WebSocket of its own only from version 22 on.
globalThis.WebSocket ??= WebSocket;

const urls = env.STOMP_URLS.split(",").map((text) => new URL(text));
const clients = [];

afterEach(() => Promise.all(clients.splice(0).map((client) => client.deactivate())));

/** Connects to each node in turn. */
function connect() {
  const url = urls[clients.length % urls.length];
  const client = new Client(
    url.protocol === "ws:"
      ? { brokerURL: url.href }
      : { webSocketFactory: () => new TCPWrapper(url.hostname, Number(url.port)) },
  );
  clients.push(client);
  return new Promise((resolve, reject) => {
    client.onConnect = () => resolve(client);
    client.onStompError = (frame) => reject(new Error(frame.headers.message));
    client.activate();
  });
}

/** Passes a receipt header to `act`, and waits for the receipt. */
function confirmed(client, act) {
  const receipt = randomUUID();
  return new Promise((resolve, reject) => {
    client.onStompError = (frame) => reject(new Error(frame.headers.message));
    client.watchForReceipt(receipt, resolve);
    act({ receipt });
  });
}

function send(client, destination, body, headers = {}) {
  const content = typeof body === "string" ? { body } : { binaryBody: body };
  return confirmed(client, (receipt) =>
    client.publish({ destination, ...content, headers: { ...headers, ...receipt } }),
  );
}

/** Returns a function that waits for the next message. */
async function subscribe(client, destination, headers = {}) {
  const emitter = new EventEmitter();
  const messages = on(emitter, "message");
  await confirmed(client, (receipt) =>
    client.subscribe(destination, (one) => emitter.emit("message", one), {
      ...headers,
      ...receipt,
    }),
  );
  return async () => (await messages.next()).value[0];
}

test("a work queue redelivers what a worker has not acknowledged", async () => {
  const queue = `/queue/${randomUUID()}`;
  const [first, second] = [await connect(), await connect()];
  await send(second, queue, "1");
  await send(second, queue, "2");
  const next = await subscribe(first, queue, { ack: "client-individual" });
  (await next()).ack();
  await next();
  await first.deactivate();
  const again = await (await subscribe(second, queue))();
  assert.deepEqual([again.body, again.headers.redelivered], ["2", "true"]);
});

test("every subscriber of a topic gets a message", async () => {
  const topic = `/topic/${randomUUID()}`;
  const subscribers = [await subscribe(await connect(), topic), await subscribe(await connect(), topic)];
  await send(await connect(), topic, "héllo", { note: "a:b\nc" });
  for (const next of subscribers) {
    const message = await next();
    assert.deepEqual([message.body, message.headers.note], ["héllo", "a:b\nc"]);
  }
});

test("a selector leaves other messages in the queue", async () => {
  const queue = `/queue/${randomUUID()}`;
  const sender = await connect();
  const large = await subscribe(await connect(), queue, { selector: "size > 9" });
  await send(sender, queue, "small", { size: "5" });
  await send(sender, queue, "large", { size: "10" });
  assert.equal((await large()).body, "large");
  assert.equal((await (await subscribe(sender, queue))()).body, "small");
});

test("a reply reaches a temporary queue", async () => {
  const queue = `/queue/${randomUUID()}`;
  const [asker, server] = [await connect(), await connect()];
  const requests = await subscribe(server, queue);
  const replies = await subscribe(asker, "/temp-queue/replies");
  await send(asker, queue, "ping", { "reply-to": "/temp-queue/replies" });
  await send(server, (await requests()).headers["reply-to"], "pong");
  assert.equal((await replies()).body, "pong");
});

test("only a committed transaction delivers", async () => {
  const queue = `/queue/${randomUUID()}`;
  const sender = await connect();
  const next = await subscribe(await connect(), queue);
  for (const end of ["abort", "commit"]) {
    const transaction = sender.begin();
    await send(sender, queue, end, { transaction: transaction.id });
    transaction[end]();
  }
  assert.equal((await next()).body, "commit");
});

test("a large binary body arrives unchanged", async () => {
  const queue = `/queue/${randomUUID()}`;
  const body = Uint8Array.from({ length: 300_000 }, (_, index) => index % 256);
  await send(await connect(), queue, body);
  assert.deepEqual((await (await subscribe(await connect(), queue))()).binaryBody, body);
});
