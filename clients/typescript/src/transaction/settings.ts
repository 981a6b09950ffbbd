import { integer, text, type WaitOptions } from "../options.js";

/** @internal Nodes recognise a repeated step for this long. A later answer may come from one that has forgotten it. */
export const REPEATABLE_MS = 300_000;

/** The options of a transaction. `signal` applies to beginning it, and in `Client.transaction` also to the commit. */
export interface TransactionOptions extends WaitOptions {
  /**
   * Names the producer. The first transaction with an id fences every other client that has used it. The transactions
   * of an id run one at a time, whereas unnamed ones can run concurrently.
   */
  transactionalId?: string;
  /** The namespace of the transactional id and of the exchanges. The default is `default`. */
  namespace?: string;
  /** The time after which the broker aborts the transaction, from 1,000 to 3,600,000. The default is 60,000. */
  timeoutMs?: number;
  /** How long a request of the transaction is retried, up to 300,000. The default is 120,000. */
  commitTimeoutMs?: number;
}

/** @internal */
export type TransactionSettings = Required<Omit<TransactionOptions, "signal">>;

/** @internal Validates the options and fills in the defaults. */
export function transactionSettings(options: TransactionOptions): TransactionSettings {
  const { transactionalId, namespace = "", timeoutMs = 60_000, commitTimeoutMs = 120_000 } = options;
  return {
    transactionalId: transactionalId === undefined ? "" : text("transactionalId", transactionalId, 1, 255),
    namespace: text("namespace", namespace, 0, 255) || "default",
    timeoutMs: integer("timeoutMs", timeoutMs, 1000, 3_600_000),
    commitTimeoutMs: integer("commitTimeoutMs", commitTimeoutMs, 1, REPEATABLE_MS),
  };
}
