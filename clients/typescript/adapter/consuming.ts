import type { ConsumedRecord, HandlerContext } from "@quorumq/client";
import { type Command, emit, fromRecord, type Handlers, type Overloaded, toHeader } from "./json.js";
import { clients, consumers, records } from "./objects.js";
import type { Typed } from "./values.js";

/** The arguments of `handler.finish`. */
interface Finish {
  token: number;
  failure?: string;
  reply?: Typed;
  forward?: { topic: string; value: Typed; transactional?: boolean };
}

/** The functions that end the running handlers, by the token of their record. */
const finishers = new Map<number, (finish: Finish) => void>();

function lease(record: ConsumedRecord) {
  const token = records.size + 1;
  records.set(token, record);
  return { ...fromRecord(record), delivery_count: record.deliveryCount, failed_attempts: record.failedAttempts, token };
}

/** Tells the suite of a record, and waits until it finishes the handler. */
export function handle(
  consumer: string,
  record: ConsumedRecord,
  { signal }: HandlerContext,
  value?: Typed,
): Promise<Finish> {
  const leased = lease(record);
  return new Promise<Finish>((resolve, reject) => {
    finishers.set(leased.token, (finish) =>
      finish.failure === undefined ? resolve(finish) : reject(new Error(finish.failure)),
    );
    signal.addEventListener("abort", () => reject(signal.reason as Error));
    emit({ event: "handle", consumer, value, record: leased });
  }).finally(() => finishers.delete(leased.token));
}

export const consumerHandlers: Handlers = {
  async "consumer.open"(command: Command) {
    const { client, consumer, topic, subscription } = command;
    const onAssigned = (partition: number) => emit({ event: "assigned", consumer, partition });
    const onRevoked = (partition: number) => emit({ event: "revoked", consumer, partition });
    consumers.set(
      consumer,
      await clients.named(client).consumer(topic, subscription, { ...command, onAssigned, onRevoked }),
    );
  },
  async "consumer.receive"({ consumer, timeoutMs = 0 }: Command) {
    const signal = AbortSignal.timeout(timeoutMs);
    try {
      const record = await consumers.named(consumer).receive({ signal });
      return { record: record ? lease(record) : null };
    } catch (error) {
      if (error === signal.reason) return { record: null };
      throw error;
    }
  },
  "consumer.run"({ consumer, concurrency }: Command) {
    return consumers.named(consumer).run((record, context) => handle(consumer, record, context), { concurrency });
  },
  "handler.finish": (finish: Finish) => finishers.get(finish.token)?.(finish),
  async "record.settle"({ token, action, delayMs, reason, headers, leaseMs, confirm }: Command & Overloaded) {
    const record = records.named(token);
    if (action === "retry") record.retry({ delayMs, reason });
    else if (action === "discard") record.discard();
    else if (action === "dead_letter") record.deadLetter({ reason, headers: headers?.map(toHeader) });
    else if (action === "extend") record.extend(leaseMs);
    else record[action]();
    if (confirm && action !== "extend") await record.confirmed();
  },
  "consumer.stop": ({ consumer }: Command) => consumers.named(consumer).stop(),
  "consumer.close": ({ consumer }: Command) => consumers.named(consumer).close(),
};
