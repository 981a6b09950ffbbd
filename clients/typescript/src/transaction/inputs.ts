import { create } from "@bufbuild/protobuf";
import type { Ledger } from "../consumer/ledger.js";
import { type Action, ACK, type HeldRecord, RELEASE } from "../consumer/record.js";
import { RETRY_DELAY_MS, StreamLedger } from "../consumer/stream-ledger.js";
import type { QuorumqError } from "../errors.js";
import { failure } from "../failures.js";
import {
  type AckRequest,
  AckRequestSchema,
  type CommitRequest,
  CommitRequestSchema,
} from "../gen/quorumq/v1/messaging_pb.js";
import { now } from "../waiting.js";

/**
 * Holds what a transaction consumes. It travels only with the commit, so the consumers go on extending the leases, and
 * an earlier abort finds them intact.
 */
export class Inputs {
  readonly #pledged = new Map<Ledger, HeldRecord[]>();
  readonly #positions = new Map<string, { topic: string; subscription: string; offsets: Map<number, bigint> }>();
  #refused: HeldRecord | undefined;

  /** Reserves a record for the transaction. */
  pledge(record: HeldRecord): void {
    if (record.pledgedTo === this) return;
    if (record.pledgedTo || !record.isOpen) {
      this.#refused = record;
      return;
    }
    record.pledgedTo = this;
    const ledger = record.arrival.settler as Ledger;
    if (ledger instanceof StreamLedger) ledger.markTransactional(record.arrival.batch.partition);
    if (!this.#pledged.get(ledger)?.push(record)) this.#pledged.set(ledger, [record]);
  }

  setPositions(topic: string, subscription: string, offsets: ReadonlyMap<number, bigint>): void {
    const key = JSON.stringify([topic, subscription]);
    const merged = new Map([...(this.#positions.get(key)?.offsets ?? []), ...offsets]);
    if (merged.size > 0) this.#positions.set(key, { topic, subscription, offsets: merged });
  }

  /**
   * Returns the acknowledgements, with one range each, and the positions. It waits for the earlier records of streams,
   * because a position covers them too.
   */
  async collect(timeoutMs: number, signal: AbortSignal): Promise<{ acks: AckRequest[]; positions: CommitRequest[] }> {
    if (this.#refused) throw notHeld(this.#refused);
    const [acks, positions, deadline] = [[] as AckRequest[][], [] as CommitRequest[], now() + timeoutMs];
    for (const [ledger, records] of this.#pledged) {
      checkHeld(records.sort(inOrder));
      if (ledger instanceof StreamLedger) positions.push(await positionsAfter(ledger, records, deadline, signal));
      else acks.push(acksOf(ledger, records));
      for (const record of records) record.inDoubt = true;
    }
    for (const { topic, subscription, offsets } of this.#positions.values()) {
      const given = [...offsets].map(([partition, position]) => ({ partition, position }));
      positions.push(create(CommitRequestSchema, { topic, subscription, positions: given }));
    }
    return { acks: acks.flat(), positions };
  }

  committed(): void {
    this.#end((ledger, record) => ledger.committedElsewhere(record));
  }

  /** Gives the records back with a release or a retry. */
  aborted(action: Action): void {
    this.#end((ledger, record) => {
      if (!(ledger instanceof StreamLedger)) ledger.settle(record, action);
      else if (action.case === "retry")
        ledger.rewind(record, 0, ({ pledgedTo }) => (pledgedTo === this ? action : undefined));
      else ledger.rewind(record, 0);
    });
  }

  /**
   * Gives up on learning the outcome. A queue knows whether its records are acknowledged, but the consumer of a stream
   * cannot tell where to continue, so it ends.
   */
  abandon(error: QuorumqError): void {
    this.#end((ledger, record) => {
      if (ledger instanceof StreamLedger) ledger.host.fail(error);
      else ledger.settle(record, RELEASE);
    });
  }

  /** Applies the action, in order, to each record that its consumer still holds by then. */
  #end(action: (ledger: Ledger, record: HeldRecord) => void): void {
    for (const [ledger, records] of this.#pledged) {
      for (const record of records.sort(inOrder)) if (record.isOpen) action(ledger, record);
    }
    this.#pledged.clear();
  }
}

function inOrder(a: HeldRecord, b: HeldRecord): number {
  return a.arrival.batch.partition - b.arrival.batch.partition || a.offset - b.offset;
}

function place({ arrival, offset }: HeldRecord): string {
  return `partition ${arrival.batch.partition}, offset ${offset}`;
}

function notHeld(record: HeldRecord): QuorumqError {
  return failure("LEASE_LOST", `${place(record)}: the consumer no longer holds the record`);
}

function checkHeld(records: HeldRecord[]): void {
  for (const record of records) if (!record.isOpen) throw notHeld(record);
}

function acksOf(ledger: Ledger, records: HeldRecord[]): AckRequest[] {
  const runs: { partition: number; leaseId: bigint; first: bigint; last: bigint }[] = [];
  for (const { arrival, offset } of records) {
    const [run, { partition }, { leaseId }, at] = [runs.at(-1), arrival.batch, arrival, BigInt(offset)];
    if (run?.partition === partition && run.leaseId === leaseId && run.last + 1n === at) run.last = at;
    else runs.push({ partition, leaseId, first: at, last: at });
  }
  return runs.map(({ partition, leaseId, first, last }) => {
    const settlements = [{ partition, leaseId, action: ACK, ranges: [{ first, last }] }];
    return create(AckRequestSchema, { ...ledger.host.identity(), settlements });
  });
}

async function positionsAfter(ledger: StreamLedger, records: HeldRecord[], deadline: number, signal: AbortSignal) {
  const last = [...new Map(records.map((record) => [record.arrival.batch.partition, record])).values()];
  for (let earlier; (earlier = last.map((record) => ledger.openBefore(record)).find(Boolean));) {
    if (earlier.state === "buffered") {
      ledger.rewind(earlier, 0); // It was retried, and this worker may be the only one that could process it.
    } else if (now() < deadline) {
      await ledger.changed.wait(signal, deadline - now());
    } else {
      if (!earlier.pledgedTo) ledger.rewind(earlier, RETRY_DELAY_MS); // The program may have dropped it.
      throw failure("TRANSACTION_TIMED_OUT", `${place(earlier)}: this earlier record was not acknowledged in time`);
    }
    checkHeld(records);
  }
  const positions = last.map((record) => ledger.positionAfter(record));
  return create(CommitRequestSchema, { ...ledger.host.identity(), positions });
}
