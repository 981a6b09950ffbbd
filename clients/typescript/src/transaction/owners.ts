import { randomUUID } from "node:crypto";
import type { QuorumqError, TransactionAbortedError } from "../errors.js";
import { failure } from "../failures.js";
import { type TransactionalProducer, TransactionService } from "../gen/quorumq/v1/transactions_pb.js";
import type { Cluster } from "../transport/cluster.js";
import { Condition, now } from "../waiting.js";
import type { TransactionSettings } from "./settings.js";

/** A session or a named producer. It runs one transaction at a time. */
export interface Owner {
  /** It is absent until a named producer is opened. */
  identity?: { case: "session"; value: string } | { case: "producer"; value: TransactionalProducer };
  /** The number of its latest transaction. */
  number: bigint;
  isBusy?: boolean;
  fenced?: QuorumqError;
}

/** The owners of a client's transactions. Sessions are reused, because the cluster remembers each for a while. */
export class Owners {
  readonly #idle: Owner[] = [];
  readonly #named = new Map<string, Owner>();
  readonly #released = new Condition();

  constructor(private readonly cluster: Cluster) {}

  /** Waits for a named producer's previous transaction, and opens the producer on first use. */
  async acquire(settings: TransactionSettings, signal: AbortSignal | undefined): Promise<Owner> {
    const { transactionalId, namespace, commitTimeoutMs: timeoutMs } = settings;
    if (!transactionalId) return this.#idle.pop() ?? { identity: { case: "session", value: randomUUID() }, number: 0n };
    const key = `${namespace}/${transactionalId}`;
    const owner = this.#named.get(key) ?? { number: 0n };
    this.#named.set(key, owner);
    for (const deadline = now() + timeoutMs; owner.isBusy;) {
      if (now() >= deadline) throw failure("TIMEOUT", `the previous transaction of ${key} has not ended`);
      await this.#released.wait(signal, deadline - now());
    }
    if (owner.fenced) throw owner.fenced;
    owner.isBusy = true;
    if (owner.identity) return owner;
    try {
      const method = TransactionService.method.openTransactionalProducer;
      const { producer } = await this.cluster.call(method, { transactionalId, namespace }, { timeoutMs, signal });
      return Object.assign(owner, { identity: { case: "producer", value: producer }, number: 0n });
    } catch (error) {
      this.release(owner, undefined, false);
      throw error;
    }
  }

  /** Drops a session whose transaction `lingers` in the cluster, because its next one would have to wait. */
  release(owner: Owner, abort: TransactionAbortedError | undefined, lingers: boolean): void {
    if (owner.identity?.case === "session") {
      if (!lingers) this.#idle.push(owner);
      return;
    }
    // Opening the name again would fence the successor in turn.
    if (abort?.abortReason === "PRODUCER_FENCED") owner.fenced = abort;
    if (["PRODUCER_EXPIRED", "TRANSACTION_NOT_FOUND"].includes(abort?.abortReason ?? "")) owner.identity = undefined;
    owner.isBusy = false;
    this.#released.notify();
  }
}
