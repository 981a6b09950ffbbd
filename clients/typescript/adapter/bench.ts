import { setImmediate } from "node:timers/promises";
import { QuorumqError, Runner } from "@quorumq/client";
import type { Command, Handlers } from "./json.js";
import { clients, consumers, producers } from "./objects.js";
import { type TypeName, TYPES } from "./values.js";

type Bench = Command & { records: number };

async function seconds(work: () => Promise<unknown>): Promise<number> {
  const startedAt = performance.now();
  await work();
  return (performance.now() - startedAt) / 1000;
}

async function produce({ producer: name, records }: Bench, value: unknown) {
  const producer = producers.named(name);
  const sendAll = async () => {
    for (let sent = 0; sent < records; sent++) await producer.send({ value });
    await producer.flush();
  };
  return { seconds: await seconds(sendAll) };
}

export const benchHandlers: Handlers = {
  "bench.produce": (command: Bench) => produce(command, Buffer.alloc(command.valueBytes, "x")),
  "bench.produce_values"(command: Bench & { type: TypeName }) {
    const bytes = Buffer.alloc(command.valueBytes, "x");
    const text = bytes.toString();
    return produce(command, { bytes, text, order: { id: text, cents: 1250 } }[command.type]);
  },
  async "bench.handle"({ client, topic, subscription, records, type }: Bench & { type: TypeName }) {
    const runner = new Runner();
    let handled = 0;
    runner.handle(topic, subscription, { type: TYPES[type] }, () => {
      if (++handled === records) runner.stop();
    });
    return { seconds: await seconds(() => runner.run({ client: clients.named(client) })) };
  },
  async "bench.latency"({ producer: name, records, valueBytes }: Bench) {
    const [producer, value] = [producers.named(name), Buffer.alloc(valueBytes, "x")];
    const latencies = [];
    while (latencies.length < records) latencies.push(1000 * (await seconds(() => producer.sendAndWait({ value }))));
    return { latencies_ms: latencies };
  },
  async "bench.drain"({ consumer, records }: Bench) {
    const drain = async () => {
      let received = 0;
      for await (const record of consumers.named(consumer)) {
        record.ack();
        if (++received === records) return record.confirmed();
      }
    };
    return { seconds: await seconds(drain) };
  },
  "bench.fill"({ producer: name, valueBytes }: Bench) {
    const [producer, value] = [producers.named(name), Buffer.alloc(valueBytes, "x")];
    for (let records = 0; ; records++) {
      try {
        producer.trySend({ value });
      } catch (error) {
        if (error instanceof QuorumqError && error.reason === "BUFFER_FULL") return { records };
        throw error;
      }
    }
  },
  async "bench.memory"() {
    // Buffers are freed in the background, and a second collection waits for that.
    globalThis.gc?.();
    await setImmediate();
    globalThis.gc?.();
    const { heapUsed, arrayBuffers } = process.memoryUsage();
    return { bytes: heapUsed + arrayBuffers };
  },
};
