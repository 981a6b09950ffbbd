import { Deque } from "../deque.js";
import type { QuorumqError } from "../errors.js";
import { fromMessage, isTransient, messageOf } from "../failures.js";
import type { OpaqueConsumeResponse, OpaqueDelivery } from "../gen/quorumq/v1/columns_pb.js";
import { SettlementOutcome, type SettlementResult } from "../gen/quorumq/v1/messaging_pb.js";
import { decodeBatch, type ReceivedBatch } from "../records/incoming.js";
import { now } from "../waiting.js";
import type { Command, Ledger, LedgerHost, Resumption } from "./ledger.js";
import { type Action, HeldRecord, lose, retryAction } from "./record.js";

/** Nodes accept 10,000 settlements and 2 MiB per message, and 1,000 unanswered messages. */
const MESSAGE_BYTES_MAX = 500_000;
const SETTLEMENT_BYTES = 64;
const UNANSWERED_MAX = 900;
const UNANSWERED_PER_PARTITION_MAX = 32;
const RESEND_AFTER_MS = 500;
const OVERDUE_MS = 200;
/** A node may delay an answer that nobody waits for by this much. */
const DEFERRAL_MS_MAX = 250;

/** One action for consecutive offsets of one lease. */
interface Run {
  readonly leaseId: bigint;
  readonly action: Action;
  /** It is empty for an action on the whole lease. */
  readonly records: HeldRecord[];
  /** For an extension, the deadline that it asks for. */
  readonly until?: number;
}

interface Partition {
  lastLeaseId: bigint;
  lastOffset: bigint;
  unsent: Run[];
  unanswered: number;
  resendAt: number;
}

/**
 * The ledger of a queue subscription. A node answers a message only when all its partitions have answered, so each
 * partition gets messages of its own, and one without a leader does not hold up the others.
 */
export class QueueLedger implements Ledger {
  /** The held records in order of arrival. Finished ones are removed lazily, which is cheaper than a Set. */
  readonly #records = new Deque<HeldRecord>();
  readonly #partitions = new Map<number, Partition>();
  readonly #unanswered = new Map<bigint, { partition: Partition; runs: Run[]; dueAt: number }>();
  #size = 0;
  #lastId = 0n;
  #unsentRecords = 0;
  #isAwaited = false;
  #hasDeferred = false;

  /** `leaseMs` is 0 if leases last as long as the session. */
  constructor(
    readonly host: LedgerHost,
    private readonly leaseMs: number,
    private readonly maxProcessingMs: number,
  ) {}

  get size(): number {
    return this.#size;
  }

  get hasUnconfirmed(): boolean {
    const runs = [...this.#partitions.values()].map(({ unsent }) => unsent);
    for (const message of this.#unanswered.values()) runs.push(message.runs);
    return runs.some((some) => some.some((run) => run.until === undefined));
  }

  get mayClose(): boolean {
    return !this.hasUnconfirmed;
  }

  /** Whether a partition is slow to confirm settlements, whose records meanwhile occupy the window. */
  get isOverdue(): boolean {
    const [oldest] = this.#unanswered.values();
    return now() - (oldest?.dueAt ?? Infinity) > OVERDUE_MS || [...this.#partitions.values()].some(isBackingOff);
  }

  deliver(delivery: OpaqueDelivery): void {
    const { leaseId, ranges } = delivery;
    const partition = this.#partition(delivery.partition);
    // Leases arrive in order, and so do the parts of a large one. Anything else is a repeat after a reconnection.
    if (leaseId < partition.lastLeaseId) return;
    const seenOffset = leaseId === partition.lastLeaseId ? partition.lastOffset : -1n;
    const lastOffset = ranges.at(-1)?.last ?? -1n;
    if (lastOffset <= seenOffset) return;
    [partition.lastLeaseId, partition.lastOffset] = [leaseId, lastOffset];
    const [batch, time] = [this.#decode(delivery, partition), now()];
    const arrival = { settler: this, batch, leaseId, time, leaseEndsAt: time + (this.leaseMs || Infinity) };
    let index = 0;
    for (const range of ranges) {
      const [first, last] = [Math.max(Number(range.first), Number(seenOffset) + 1), Number(range.last)];
      for (; index < batch.count && batch.offset(index) <= last; index++) {
        if (batch.offset(index) < first) continue;
        const record = new HeldRecord(arrival, index, range.deliveryCount, range.failedAttempts);
        this.#records.push(record);
        this.#size++;
        this.host.offer(record);
      }
    }
  }

  settle(record: HeldRecord, action: Action): void {
    this.host.settled(record);
    record.markSettling();
    this.#enqueue(record, action);
    // Waiting for more is pointless once a good part of the held records is settled. That includes a record that is
    // leased alone, for which the node sends nothing else.
    this.host.schedule(4 * ++this.#unsentRecords >= this.#size);
  }

  committedElsewhere(record: HeldRecord): void {
    this.host.settled(record);
    this.#finish(record);
    while (this.#records.first?.state === "done") this.#records.shift();
  }

  extend(record: HeldRecord, leaseMs = this.leaseMs): void {
    if (!this.leaseMs) return;
    record.renewedUntil = now() + leaseMs;
    this.#enqueue(record, { case: "extend", value: { leaseMs: BigInt(leaseMs) } }, record.renewedUntil);
    this.hurry();
  }

  hurry(): void {
    this.#isAwaited = true;
    this.host.schedule(true);
  }

  /** Extends the leases of which a third has passed, and forgets records that have outlived their last extension. */
  tick(): void {
    const records = this.#records.retain(isHeld);
    if (!this.leaseMs) return;
    const time = now();
    const action: Action = { case: "extend", value: { leaseMs: BigInt(this.leaseMs) } };
    const expired: HeldRecord[] = [];
    // Extensions would only pile up for a partition that is not taking its earlier messages.
    const blocked = new Set([...this.#partitions].flatMap(([number, one]) => (isBlocked(one) ? [number] : [])));
    for (const record of records) {
      if (!record.isOpen || record.renewedUntil - time > (2 * this.leaseMs) / 3) continue;
      if (record.state === "taken" && time - (record.takenAt ?? time) >= this.maxProcessingMs) {
        if (time > record.renewedUntil + this.leaseMs) expired.push(record);
      } else if (!blocked.has(record.arrival.batch.partition)) {
        this.#enqueue(record, action, (record.renewedUntil = time + this.leaseMs));
      }
    }
    this.#lose(expired, "its processing exceeded maxProcessingMs");
  }

  commands(): Command[] {
    const commands: Command[] = [];
    this.#unsentRecords = 0;
    if (this.#isAwaited && this.#hasDeferred) {
      this.#hasDeferred = false;
      // A heartbeat ends the node's deferral.
      if (this.#unanswered.size > 0) commands.push({ case: "heartbeat", value: {} });
    }
    for (const [number, partition] of this.#partitions) {
      while (partition.unsent.length > 0 && !isBlocked(partition) && this.#unanswered.size < UNANSWERED_MAX) {
        commands.push(this.#nextMessage(number, partition));
      }
    }
    if (commands.some((command) => command.case === "settle")) this.#isAwaited = false;
    return commands;
  }

  handle(event: OpaqueConsumeResponse["event"]): void {
    if (event.case !== "settled") return;
    const message = this.#unanswered.get(event.value.settleId);
    if (!message) return;
    this.#unanswered.delete(event.value.settleId);
    const { partition, runs } = message;
    const wasBlocked = isBlocked(partition) || this.#unanswered.size === UNANSWERED_MAX - 1;
    partition.unanswered--;
    runs.forEach((run, index) => this.#conclude(partition, run, event.value.results[index]));
    while (this.#records.first?.state === "done") this.#records.shift();
    if (wasBlocked) this.hurry();
  }

  resume(): Resumption {
    for (const { partition, runs } of [...this.#unanswered.values()].reverse()) {
      for (const run of runs) markInDoubt(run);
      partition.unsent = [...runs, ...partition.unsent];
      partition.unanswered = 0;
    }
    this.#unanswered.clear();
    return { lastLeaseIds: this.lastLeaseIds };
  }

  get lastLeaseIds(): Resumption["lastLeaseIds"] {
    return [...this.#partitions].map(([partition, one]) => ({ partition, leaseId: one.lastLeaseId }));
  }

  loseAll(cause: string): void {
    this.resume();
    lose(this.#records.drain(), cause);
    this.#size = 0;
    this.#partitions.clear();
  }

  #partition(number: number): Partition {
    let partition = this.#partitions.get(number);
    if (!partition) {
      partition = { lastLeaseId: 0n, lastOffset: -1n, unsent: [], unanswered: 0, resendAt: 0 };
      this.#partitions.set(number, partition);
    }
    return partition;
  }

  #decode(delivery: OpaqueDelivery, partition: Partition): ReceivedBatch {
    try {
      return decodeBatch(this.host.topic, delivery);
    } catch (error) {
      partition.unsent.push({ leaseId: delivery.leaseId, action: retryAction(messageOf(error)), records: [] });
      this.hurry();
      throw error;
    }
  }

  #enqueue(record: HeldRecord, action: Action, until?: number): void {
    const { batch, leaseId } = record.arrival;
    const { unsent } = this.#partition(batch.partition);
    const run = unsent.at(-1);
    const isAdjacent = run?.action === action && run.records.at(-1)?.offset === record.offset - 1;
    if (isAdjacent && run.leaseId === leaseId) run.records.push(record);
    else unsent.push({ leaseId, action, records: [record], until });
  }

  #nextMessage(number: number, partition: Partition): Command {
    let bytes = 0;
    const excess = partition.unsent.findIndex((run) => (bytes += sizeOf(run.action)) > MESSAGE_BYTES_MAX);
    const runs = partition.unsent.splice(0, excess < 0 ? Infinity : excess);
    const mayDefer = !this.#isAwaited && partition.unanswered < UNANSWERED_PER_PARTITION_MAX / 2;
    this.#hasDeferred ||= mayDefer;
    partition.unanswered++;
    this.#unanswered.set(++this.#lastId, { partition, runs, dueAt: now() + (mayDefer ? DEFERRAL_MS_MAX : 0) });
    const settlements = runs.map(({ leaseId, action, records }) => {
      const first = records[0] && BigInt(records[0].offset);
      const ranges = first === undefined ? [] : [{ first, last: first + BigInt(records.length - 1) }];
      return { partition: number, leaseId, action, ranges };
    });
    return { case: "settle", value: { settleId: this.#lastId, settlements, mayDefer } };
  }

  #conclude(partition: Partition, run: Run, result: SettlementResult | undefined): void {
    const { records, until } = run;
    if (result?.outcome === SettlementOutcome.SETTLED || result?.outcome === SettlementOutcome.ALREADY_SETTLED) {
      for (const record of records) {
        if (until !== undefined) record.leaseEndsAt = until;
        else this.#finish(record);
      }
    } else if (result?.error) {
      this.#rejected(partition, run, result.error);
    } else if (result?.outcome !== SettlementOutcome.LEASE_TOO_LONG) {
      // A settlement that is on its way has a result of its own, and so has a transaction.
      const unsettled = (record: HeldRecord) => record.isOpen && !record.pledgedTo;
      this.#lose(until === undefined ? records : records.filter(unsettled), "its lease has ended");
    }
  }

  #rejected(partition: Partition, run: Run, message: NonNullable<SettlementResult["error"]>): void {
    const error = fromMessage(message);
    const mayRepeat = isTransient(error) || !error.outcomeKnown;
    if (mayRepeat) partition.resendAt = now() + (error.retryAfterMs ?? RESEND_AFTER_MS);
    if (run.until !== undefined) {
      // Repeating an extension that has been superseded could shorten the lease.
      const isCurrent = (record: HeldRecord) => record.isOpen && record.renewedUntil === run.until;
      if (mayRepeat) for (const record of run.records.filter(isCurrent)) this.#enqueue(record, run.action, run.until);
    } else if (mayRepeat) {
      if (!error.outcomeKnown) markInDoubt(run);
      partition.unsent.push(run);
    } else {
      // The records must not stay leased for the rest of the session.
      if (run.action.case !== "retry") partition.unsent.push({ ...run, action: retryAction(error.message) });
      for (const record of run.records) this.#finish(record, error);
    }
  }

  #finish(record: HeldRecord, error?: QuorumqError): void {
    if (isHeld(record)) this.#size--;
    record.finish(error);
  }

  #lose(records: HeldRecord[], cause: string): void {
    const lost = records.filter(isHeld);
    this.#size -= lost.length;
    if (lost.length === 0) return;
    // A repeated retry or release finds its lease gone because the first one took effect.
    this.host.leasesLost(lost.filter((record) => !record.inDoubt).length);
    lose(lost, cause);
  }
}

function isHeld(record: HeldRecord): boolean {
  return record.state !== "done";
}

function isBackingOff(partition: Partition): boolean {
  return partition.resendAt > now();
}

function isBlocked(partition: Partition): boolean {
  return partition.unanswered >= UNANSWERED_PER_PARTITION_MAX || isBackingOff(partition);
}

function markInDoubt({ records, until }: Run): void {
  if (until === undefined) for (const record of records) record.inDoubt = true;
}

/** Returns an upper bound on the serialised size of a settlement. */
function sizeOf(action: Action): number {
  if (action.case === "deadLetter") return action.value.headers?.length ? 36_000 : 1000 + SETTLEMENT_BYTES;
  return SETTLEMENT_BYTES + (action.case === "retry" ? Buffer.byteLength(action.value.reason ?? "") : 0);
}
