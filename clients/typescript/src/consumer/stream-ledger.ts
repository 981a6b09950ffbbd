import { failure, fromMessage, isTransient } from "../failures.js";
import type { OpaqueConsumeResponse, OpaqueDelivery } from "../gen/quorumq/v1/columns_pb.js";
import { type Assigned, type CommitResult, Verdict, type Verdicts } from "../gen/quorumq/v1/messaging_pb.js";
import { TIMER_MS_MAX } from "../options.js";
import { decodeBatch } from "../records/incoming.js";
import { Condition, now } from "../waiting.js";
import type { Command, Ledger, LedgerHost, Resumption } from "./ledger.js";
import { ACK, type Action, HeldRecord, lose } from "./record.js";

export const RETRY_DELAY_MS = 1000;
const RESEND_AFTER_MS = 500;
/** A node gives up only the partitions that it knows to be ours, so closing waits this long for it to confirm them. */
const REASSIGNMENT_AWAITED_MS = 3000;
/** Limits one request, because each report may have 32 KiB of headers. */
const REPORTS_MAX = 64;

/** Keeps a failed record back until the node says to retry or to skip it. */
interface FailureReport {
  readonly action: Action;
  /** The next delivery, which a rewind may have replaced. */
  readonly again: HeldRecord;
  /** The delivery whose settlement the node's first verdict confirms. It is absent after an aborted transaction. */
  readonly failed?: HeldRecord;
  isAnswered?: boolean;
  timer?: NodeJS.Timeout;
}

/** A partition that belongs to this consumer. Offsets below `committed` are confirmed, and below `sent` requested. */
interface Assignment {
  readonly generation: bigint;
  /** The uncommitted records by offset, in order. A redelivery replaces its predecessor. */
  readonly records: Map<number, HeldRecord>;
  readonly reports: Map<number, FailureReport>;
  /** The reports that the current stream's node has yet to get. */
  readonly unsent: Set<FailureReport>;
  acceptsFailures: boolean;
  nextOffset: number;
  /** The offset after a batch that could not be decoded. */
  unreadableEnd?: bigint;
  sent: number;
  committed: number;
  resendAt: number;
  isConfirmed: boolean;
  /** What waits for the end of the pause after a rewind. */
  withheld?: HeldRecord[];
  /** It runs during the delay of a rewind. The pause also lasts while there are reports. */
  pause?: NodeJS.Timeout;
  /** Whether a transaction has acknowledged one of its records. */
  isTransactional?: boolean;
}

/** Is told when a partition comes or goes. */
export type AssignmentListener = (change: "onAssigned" | "onRevoked", partition: number) => void;

/** The ledger of a stream subscription. It commits up to the first unacknowledged record and redelivers locally. */
export class StreamLedger implements Ledger {
  /** Is notified when a record is acknowledged or lost. */
  readonly changed = new Condition();
  readonly #assignments = new Map<number, Assignment>();
  /** The assignment of each unanswered commit, by partition and in order. An answer does not name its generation. */
  readonly #unanswered = new Map<number, Assignment[]>();
  #resumedAt = 0;
  #unsentRecords = 0;
  #size = 0;

  constructor(
    readonly host: LedgerHost,
    private readonly listener: AssignmentListener,
  ) {}

  get size(): number {
    return this.#size;
  }

  get hasUnconfirmed(): boolean {
    return [...this.#assignments.values()].some((one) => reached(one) > one.committed || awaitsVerdict(one));
  }

  /** The node itself finishes the commits that it has received before it closes the session. */
  get mayClose(): boolean {
    const isLate = now() > this.#resumedAt + REASSIGNMENT_AWAITED_MS;
    return [...this.#assignments.values()].every(
      (one) => reached(one) <= one.sent && (one.isConfirmed ? !awaitsVerdict(one) : isLate),
    );
  }

  deliver(delivery: OpaqueDelivery): void {
    const assignment = this.#assignments.get(delivery.partition);
    if (assignment?.generation !== delivery.generation) return;
    const first = assignment.nextOffset;
    if (delivery.nextOffset <= first) return;
    // The commit of a later delivery would skip the unreadable records.
    if (assignment.unreadableEnd !== undefined && assignment.unreadableEnd <= delivery.baseOffset) return;
    assignment.unreadableEnd = delivery.nextOffset; // It stays if decoding throws.
    const batch = decodeBatch(this.host.topic, delivery);
    assignment.unreadableEnd = undefined;
    assignment.nextOffset = Number(delivery.nextOffset);
    // The position can advance without a settlement, past records that are gone.
    this.host.schedule(false);
    const arrival = { settler: this, batch, leaseId: 0n, time: now(), leaseEndsAt: Infinity };
    const { deliveryCount = 1, failedAttempts = 0 } = delivery.ranges[0] ?? {};
    for (let index = 0; index < batch.count; index++) {
      if (batch.offset(index) < first) continue;
      const record = new HeldRecord(arrival, index, deliveryCount, failedAttempts);
      assignment.records.set(record.offset, record);
      this.#size++;
      if (assignment.withheld) assignment.withheld.push(record);
      else this.host.offer(record);
    }
  }

  settle(record: HeldRecord, action: Action): void {
    if (action.case === "deadLetter" && action.value.discard) {
      throw failure("FEATURE_NOT_ENABLED", "a stream subscription cannot discard a record: acknowledge it");
    }
    this.host.settled(record);
    if (action.case === "ack") {
      record.markSettling();
      this.changed.notify();
      this.host.schedule(4 * ++this.#unsentRecords >= this.#size);
    } else {
      this.#redeliver(record, action);
    }
  }

  /** The ordinary commit of the same position frees the window. */
  committedElsewhere(record: HeldRecord): void {
    this.settle(record, ACK);
  }

  /** Returns an earlier record of the partition that neither is acknowledged nor shares the record's transaction. */
  openBefore({ arrival, offset, pledgedTo }: HeldRecord): HeldRecord | undefined {
    for (const earlier of this.#assignments.get(arrival.batch.partition)?.records.values() ?? []) {
      if (earlier.offset >= offset) break;
      if (earlier.state !== "settling" && earlier.pledgedTo !== pledgedTo) return earlier;
    }
    return undefined;
  }

  positionAfter({ arrival, offset }: HeldRecord): { partition: number; generation?: bigint; position: bigint } {
    const { partition } = arrival.batch;
    return { partition, generation: this.#assignments.get(partition)?.generation, position: BigInt(offset + 1) };
  }

  markTransactional(partition: number): void {
    const assignment = this.#assignments.get(partition);
    if (assignment) assignment.isTransactional = true;
  }

  /**
   * Pauses a partition, and then delivers it again in order from a record on. The earlier deliveries are lost.
   * `failureOf` returns the retry for those that count a failed attempt.
   */
  rewind(first: HeldRecord, delayMs: number, failureOf?: (record: HeldRecord) => Action | undefined): void {
    const assignment = this.#assignments.get(first.arrival.batch.partition);
    if (!assignment) return;
    const rest = [...assignment.records.values()].filter(({ offset }) => offset >= first.offset);
    this.host.settled(first);
    assignment.withheld = rest.map((old) => {
      const action = failureOf?.(old);
      const deliveryCount = old.deliveryCount + Number(old.state !== "buffered");
      const failedAttempts = old.failedAttempts + Number(action !== undefined);
      const again = new HeldRecord({ ...old.arrival, time: now() }, old.index, deliveryCount, failedAttempts);
      assignment.records.set(again.offset, again);
      if (action) this.#report(assignment, { action, again });
      old.inDoubt = false;
      return again;
    });
    lose(rest, "its partition was rewound");
    this.changed.notify();
    clearTimeout(assignment.pause);
    assignment.pause = setTimeout(() => {
      assignment.pause = undefined;
      this.#endPause(assignment);
    }, delayMs);
  }

  extend(): void {
    // Records of a stream have no lease.
  }

  tick(): void {
    // The consumer asks for commands on every tick, which repeats failed commits.
  }

  hurry(): void {
    this.host.schedule(true);
  }

  commands(): Command[] {
    const commands: Command[] = [];
    this.#unsentRecords = 0;
    for (const [partition, assignment] of this.#assignments) {
      commands.push(...this.#takeReports(partition, assignment));
      const position = reached(assignment);
      const unanswered = this.#unanswered.get(partition) ?? [];
      if (position <= assignment.sent || assignment.resendAt > now()) continue;
      assignment.sent = position;
      this.#unanswered.set(partition, [...unanswered, assignment]);
      const { generation } = assignment;
      commands.push({ case: "commit", value: { partition, generation, position: BigInt(position) } });
    }
    return commands;
  }

  handle(event: OpaqueConsumeResponse["event"]): void {
    if (event.case === "assigned") this.#assign(event.value);
    else if (event.case === "verdicts") this.#takeVerdicts(event.value);
    else if (event.case === "revoking") this.hurry();
    else if (event.case === "committed" && event.value.result) this.#committed(event.value.result);
    else if (event.case === "revoked") {
      const { partition, generation } = event.value;
      const isStale = generation < (this.#assignments.get(partition)?.generation ?? 0n) && generation > 0n;
      if (!isStale) this.#revoke(partition, "its partition was revoked");
    }
  }

  resume(): Resumption {
    this.#unanswered.clear();
    this.#resumedAt = now();
    const lastOffsets = [...this.#assignments].map(([partition, assignment]) => {
      takeBackCommits(assignment);
      assignment.isConfirmed = false;
      return { partition, generation: assignment.generation, nextOffset: BigInt(assignment.nextOffset) };
    });
    return { lastOffsets };
  }

  loseAll(cause: string): void {
    for (const partition of [...this.#assignments.keys()]) this.#revoke(partition, cause);
  }

  #assign({ partition, generation, position, acceptsFailures }: Assigned): void {
    const known = this.#assignments.get(partition);
    if (known?.generation === generation) {
      known.isConfirmed = true; // Nobody else has had the partition, so its records stay.
      known.acceptsFailures = acceptsFailures;
      for (const report of known.reports.values()) known.unsent.add(report);
      this.hurry();
      return;
    }
    this.#revoke(partition, "its partition was reassigned");
    const offset = Number(position);
    const positions = { nextOffset: offset, sent: offset, committed: offset };
    const empty = { records: new Map(), reports: new Map(), unsent: new Set<FailureReport>(), resendAt: 0 };
    this.#assignments.set(partition, { generation, isConfirmed: true, acceptsFailures, ...positions, ...empty });
    this.listener("onAssigned", partition);
  }

  #revoke(partition: number, cause: string): void {
    const assignment = this.#assignments.get(partition);
    if (!assignment) return;
    this.#assignments.delete(partition);
    this.#size -= assignment.records.size;
    clearTimeout(assignment.pause);
    for (const { timer } of assignment.reports.values()) clearTimeout(timer);
    const unconfirmed = [...assignment.reports.values()].flatMap(({ failed }) => failed ?? []);
    for (const record of unconfirmed) record.inDoubt = true;
    takeBackCommits(assignment);
    lose([...assignment.records.values(), ...unconfirmed], cause);
    this.changed.notify();
    this.listener("onRevoked", partition);
  }

  #committed({ partition, position, error }: CommitResult): void {
    const assignment = this.#unanswered.get(partition)?.shift();
    if (!assignment || assignment !== this.#assignments.get(partition)) return;
    if (!error) {
      assignment.committed = Math.max(assignment.committed, Number(position));
      for (const [offset, record] of assignment.records) {
        if (offset >= assignment.committed) break;
        assignment.records.delete(offset);
        this.#size--;
        record.finish();
      }
    } else if (isTransient(fromMessage(error)) || !error.outcomeKnown) {
      takeBackCommits(assignment);
      assignment.resendAt = now() + Number(error.retryAfterMs ?? RESEND_AFTER_MS);
    } else {
      if (!this.#unanswered.get(partition)?.length) assignment.sent = assignment.committed;
      this.#revoke(partition, error.message);
    }
  }

  /** Implements a release, a retry or a dead letter. The consumer keeps the record in all three cases. */
  #redeliver(failed: HeldRecord, action: Action): void {
    const { arrival, index } = failed;
    const assignment = this.#assignments.get(arrival.batch.partition);
    const hasFailed = action.case !== "release";
    if (!assignment) {
      failed.finish();
      return;
    }
    const failedAttempts = failed.failedAttempts + Number(hasFailed);
    const again = new HeldRecord({ ...arrival, time: now() }, index, failed.deliveryCount + 1, failedAttempts);
    assignment.records.set(again.offset, again);
    if (hasFailed) {
      failed.markSettling();
      this.#report(assignment, { action, again, failed });
    } else {
      failed.finish();
    }
    // The transactions of later records could only wait for this one.
    if (assignment.isTransactional) this.rewind(again, 0);
    else if (!hasFailed) setImmediate(() => this.host.offer(again));
  }

  #report(assignment: Assignment, report: FailureReport): void {
    assignment.reports.set(report.again.offset, report);
    assignment.unsent.add(report);
    this.host.schedule(true);
  }

  /** Returns the reports that are not sent. A node of release 0.9.0 accepts none, so the retries are then timed here. */
  #takeReports(partition: number, assignment: Assignment): Command[] {
    if (!assignment.isConfirmed || assignment.unsent.size === 0) return [];
    const reports = [...assignment.unsent];
    assignment.unsent.clear();
    if (!assignment.acceptsFailures) {
      for (const report of reports) this.#retryLater(assignment, report);
      return [];
    }
    const failures = reports.map(({ action, again: { offset, failedAttempts } }) => {
      return { offset: BigInt(offset), failedAttempts, settlement: { action } };
    });
    const commands: Command[] = [];
    while (failures.length > 0) {
      const value = { partition, generation: assignment.generation, failures: failures.splice(0, REPORTS_MAX) };
      commands.push({ case: "failures", value });
    }
    return commands;
  }

  #retryLater(assignment: Assignment, report: FailureReport): void {
    const { action } = report;
    const delayMs = Number((action.case === "retry" ? action.value.delayMs : undefined) ?? RETRY_DELAY_MS);
    this.#apply(assignment, report, Verdict.WAIT);
    const retry = () => this.#apply(assignment, report, Verdict.RETRY);
    report.timer ??= setTimeout(retry, Math.min(delayMs, TIMER_MS_MAX));
  }

  #takeVerdicts({ partition, generation, verdict, offsets }: Verdicts): void {
    const assignment = this.#assignments.get(partition);
    if (assignment?.generation !== generation) return;
    for (const offset of offsets) {
      const report = assignment.reports.get(Number(offset));
      if (report) this.#apply(assignment, report, verdict);
    }
    this.host.schedule(true);
  }

  #apply(assignment: Assignment, report: FailureReport, verdict: Verdict): void {
    const { again, failed } = report;
    report.isAnswered = true;
    failed?.finish();
    if (verdict !== Verdict.RETRY && verdict !== Verdict.SKIP) return;
    clearTimeout(report.timer);
    assignment.reports.delete(again.offset);
    assignment.unsent.delete(report);
    if (verdict === Verdict.SKIP) {
      assignment.records.get(again.offset)?.finish();
      this.#size -= Number(assignment.records.delete(again.offset));
      this.changed.notify();
    } else if (failed && again.isOpen) {
      this.host.offer(again); // Otherwise, a rewind withholds the record.
    }
    this.#endPause(assignment);
  }

  /** Delivers what a rewind has withheld, once its delay is over and no failure awaits a verdict. */
  #endPause(assignment: Assignment): void {
    if (assignment.pause || assignment.reports.size > 0) return;
    for (const record of assignment.withheld ?? []) this.host.offer(record);
    assignment.withheld = undefined;
  }
}

/** Returns whether the node may still tell the consumer to skip a record. */
function awaitsVerdict({ reports }: Assignment): boolean {
  return reports.values().some((report) => !report.isAnswered);
}

/** Returns the position that can be committed. */
function reached(assignment: Assignment): number {
  for (const [offset, record] of assignment.records) if (record.state !== "settling") return offset;
  return assignment.nextOffset;
}

/** Treats unconfirmed commits as not sent, although they may have taken effect. */
function takeBackCommits(assignment: Assignment): void {
  for (const [offset, record] of assignment.records) record.inDoubt ||= offset < assignment.sent;
  assignment.sent = assignment.committed;
}
