// tests/amqp/test_programs.py runs this file. It passes three nodes in AMQP_URLS and a prefix for names in AMQP_NAME.
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { EventEmitter, on, once } from "node:events";
import { env } from "node:process";
import { after, test } from "node:test";

import amqp from "amqplib";

const connections = await Promise.all(env.AMQP_URLS.split(",").map((url) => amqp.connect(url)));
const channels = () => Promise.all(connections.map((connection) => connection.createChannel()));
const named = (suffix) => `${env.AMQP_NAME}-${suffix}`;
after(() => Promise.all(connections.map((connection) => connection.close())));

/** Starts a consumer and returns a function that waits for its next message. */
async function consume(channel, queue, options = { noAck: true }) {
  const inbox = new EventEmitter();
  const messages = on(inbox, "message");
  await channel.consume(queue, (message) => inbox.emit("message", message), options);
  return async () => (await messages.next()).value[0];
}

test("workers share a queue, and one takes over what the other abandons", async () => {
  const [sender, failing, working] = await channels();
  const { queue } = await sender.assertQueue(named("work"));
  await Promise.all([failing.prefetch(1), working.prefetch(1)]);
  const [first, second] = [await consume(failing, queue, {}), await consume(working, queue, {})];
  for (const body of "abc") sender.sendToQueue(queue, Buffer.from(body), { persistent: true });
  const abandoned = String((await first()).content);
  const done = [];
  while (done.length < 3) {
    if (done.length === 2) await failing.close();
    const message = await second();
    assert.equal(message.fields.redelivered, String(message.content) === abandoned);
    done.push(String(message.content));
    working.ack(message);
  }
  assert.deepEqual(done.sort(), ["a", "b", "c"]);
});

const KEYS = ["a.x", "b.x", "a"];
for (const [type, bindings] of Object.entries({
  fanout: { one: KEYS, two: KEYS },
  direct: { a: ["a"], "b.x": ["b.x"] },
  topic: { "a.#": ["a.x", "a"], "*.x": ["a.x", "b.x"] },
})) {
  test(`a ${type} exchange routes to queues on other nodes`, async () => {
    const [sender, ...receivers] = await channels();
    const { exchange } = await sender.assertExchange(named(type), type, { durable: false });
    const inboxes = [];
    for (const [pattern, expected] of Object.entries(bindings)) {
      const receiver = receivers.pop();
      const { queue } = await receiver.assertQueue("", { exclusive: true });
      for (const key of [pattern, "end"]) await receiver.bindQueue(queue, exchange, key);
      inboxes.push([await consume(receiver, queue), expected]);
    }
    for (const key of [...KEYS, "end"]) sender.publish(exchange, key, Buffer.from(key));
    for (const [next, expected] of inboxes) {
      for (const key of [...expected, "end"]) assert.equal((await next()).fields.routingKey, key);
    }
  });
}

test("replies arrive in an exclusive queue and through direct reply-to", async () => {
  const [caller, server] = await channels();
  const { queue } = await server.assertQueue(named("rpc"));
  await server.consume(queue, (request) => {
    const { replyTo, correlationId } = request.properties;
    server.sendToQueue(replyTo, Buffer.from(`${request.content}!`), { correlationId });
    server.ack(request);
  });
  for (const replyTo of [(await caller.assertQueue("", { exclusive: true })).queue, "amq.rabbitmq.reply-to"]) {
    const next = await consume(caller, replyTo);
    caller.sendToQueue(queue, Buffer.from("hello"), { replyTo, correlationId: "7" });
    const reply = await next();
    assert.deepEqual([String(reply.content), reply.properties.correlationId], ["hello!", "7"]);
  }
});

test("confirmed messages are in the queue, and an unroutable one is returned", async () => {
  const [sender, receiver] = [await connections[0].createConfirmChannel(), await connections[2].createChannel()];
  const { queue } = await sender.assertQueue(named("confirms"));
  const returned = once(sender, "return");
  const headers = { text: "ü", nested: { list: [1, 2.5, true, null] }, bytes: Buffer.from([0, 255]) };
  for (let number = 0; number < 500; number++) sender.sendToQueue(queue, Buffer.from(`${number}`), { headers });
  sender.sendToQueue(named("missing"), Buffer.alloc(0), { mandatory: true });
  await sender.waitForConfirms();
  assert.equal((await returned)[0].fields.replyCode, 312);
  assert.equal((await receiver.checkQueue(queue)).messageCount, 500);
  const next = await consume(receiver, queue);
  for (let number = 0; number < 500; number++) {
    const message = await next();
    assert.deepEqual([String(message.content), message.properties.headers], [`${number}`, headers]);
  }
});

test("a user has only its own rights", { skip: !env.NODE_EXTRA_CA_CERTS }, async () => {
  const channel = await connections[0].createChannel();
  const closed = once(channel, "error");
  await assert.rejects(channel.assertQueue("forbidden"), { code: 403 });
  assert.match((await closed)[0].message, /ACCESS_REFUSED/);
});
