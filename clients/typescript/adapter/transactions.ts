import type { Transaction } from "@quorumq/client";
import { type Command, type Handlers, type Overloaded, toOutgoing } from "./json.js";
import { clients, records, Registry } from "./objects.js";

interface TransactionCommand extends Command, Overloaded {
  transaction: string;
  transactionalId?: string;
  transactionTimeoutMs?: number;
  commitTimeoutMs?: number;
  exchange: string;
  tokens: number[];
  positions: Record<string, number>;
}

/** A call of `Client.transaction` whose function waits for the suite. */
const transactions = new Registry<{ tx: Transaction; end: (failure?: Error) => Promise<void> }>();
const named = ({ transaction }: TransactionCommand) => transactions.named(transaction);

export const transactionHandlers: Handlers = {
  "transaction.open"({
    client,
    transaction,
    transactionalId,
    transactionTimeoutMs,
    commitTimeoutMs,
  }: TransactionCommand) {
    return new Promise<void>((began, failed) => {
      const work = (tx: Transaction) => {
        return new Promise<void>((resolve, reject) => {
          const end = (failure?: Error) => {
            if (failure) reject(failure);
            else resolve();
            return result;
          };
          transactions.set(transaction, { tx, end });
          began();
        });
      };
      const options = { transactionalId, timeoutMs: transactionTimeoutMs, commitTimeoutMs };
      const result: Promise<void> = clients.named(client).transaction(work, options);
      result.catch(failed);
    });
  },
  async "transaction.send"(c: TransactionCommand) {
    for (const record of c.records) await named(c).tx.send(c.topic, toOutgoing(record));
  },
  async "transaction.publish"(c: TransactionCommand) {
    for (const record of c.records) await named(c).tx.publish(c.exchange, toOutgoing(record));
  },
  "transaction.ack": (c: TransactionCommand) => named(c).tx.ack(...c.tokens.map((token) => records.named(token))),
  "transaction.set_positions"(c: TransactionCommand) {
    const positions = Object.entries(c.positions).map(([partition, at]) => [Number(partition), BigInt(at)] as const);
    named(c).tx.setPositions(c.topic, c.subscription, new Map(positions));
  },
  async "transaction.flush"(c: TransactionCommand) {
    await named(c).tx.flush();
    return { transaction_id: named(c).tx.id };
  },
  "transaction.commit": (c: TransactionCommand) => named(c).end(),
  "transaction.abort": (c: TransactionCommand) => named(c).tx.abort(),
  "transaction.fail": (c: TransactionCommand) =>
    named(c)
      .end(new Error("the program failed"))
      .catch(() => undefined),
};
