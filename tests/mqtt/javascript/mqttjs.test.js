// Runs MQTT.js against the three nodes in MQTT_URLS.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { on } from "node:events";
import process from "node:process";
import { test } from "node:test";
import mqtt from "mqtt";

const urls = process.env.MQTT_URLS.split(",");

/** Returns a client, and a function that waits for its next message. */
async function connect(t, node, options) {
  const client = mqtt.connect(urls[node], options);
  const messages = on(client, "message");
  t.after(() => client.endAsync(true));
  const connack = await new Promise((resolve, reject) => client.once("connect", resolve).once("error", reject));
  return { client, connack, next: async () => (await messages.next()).value[2] };
}

for (const protocolVersion of [4, 5]) {
  test(`each QoS keeps its order at protocol level ${protocolVersion}`, async (t) => {
    const topic = randomUUID();
    const subscriber = await connect(t, 0, { protocolVersion });
    const { client } = await connect(t, 1, { protocolVersion });
    await subscriber.client.subscribeAsync(`${topic}/#`, { qos: 2 });
    for (const qos of [0, 1, 2]) {
      const payloads = Array.from({ length: 50 }, (_, number) => `${number}`);
      await Promise.all(payloads.map((payload) => client.publishAsync(`${topic}/a.b`, payload, { qos })));
      for (const payload of payloads) {
        const message = await subscriber.next();
        assert.deepEqual([`${message.payload}`, message.qos], [payload, qos]);
      }
    }
  });

  test(`a session continues on another node at protocol level ${protocolVersion}`, async (t) => {
    const clientId = randomUUID();
    const options = { protocolVersion, clientId, clean: false, properties: { sessionExpiryInterval: 60 } };
    const first = await connect(t, 0, options);
    await first.client.subscribeAsync(clientId, { qos: 1 });
    await first.client.endAsync();
    await (await connect(t, 1)).client.publishAsync(clientId, "missed", { qos: 1 });
    const second = await connect(t, 2, options);
    assert.ok(second.connack.sessionPresent);
    assert.equal(`${(await second.next()).payload}`, "missed");
  });
}

test("a request with topic aliases gets its response", async (t) => {
  const topic = randomUUID();
  const options = { protocolVersion: 5, autoAssignTopicAlias: true, properties: { topicAliasMaximum: 4 } };
  const [requester, responder] = [await connect(t, 0, options), await connect(t, 2, options)];
  await responder.client.subscribeAsync(`$share/responders/${topic}`, { qos: 1 });
  await requester.client.subscribeAsync(`${topic}/responses`);
  for (const id of ["first", "second"]) {
    const properties = { responseTopic: `${topic}/responses`, correlationData: id };
    await requester.client.publishAsync(topic, "request", { qos: 1, properties });
    const { responseTopic, correlationData } = (await responder.next()).properties;
    await responder.client.publishAsync(responseTopic, "response", { properties: { correlationData } });
    assert.equal(`${(await requester.next()).properties.correlationData}`, id);
  }
});
