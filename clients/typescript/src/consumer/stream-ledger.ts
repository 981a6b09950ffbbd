import { failure, fromMessage, isTransient } from "../failures.js";
import type { OpaqueConsumeResponse, OpaqueDelivery } from "../gen/quorumq/v1/columns_pb.js";
import type { Assigned, CommitResult } from "../gen/quorumq/v1/messaging_pb.js";
import { TIMER_MS_MAX } from "../options.js";
import { decodeBatch } from "../records/incoming.js";
import { Condition, now } from "../waiting.js";
import type { Command, Ledger, LedgerHost, Resumption } from "./ledger.js";
import { ACK, type Action, HeldRecord, lose } from "./record.js";

export const RETRY_DELAY_MS = 1000;
const RESEND_AFTER_MS = 500;
/** A node gives up only the partitions that it knows to be ours, so closing waits this long for it to confirm them. */
const REASSIGNMENT_AWAITED_MS = 3000;

/** A partition that belongs to this consumer. Offsets below `committed` are confirmed, and below `sent` requested. */
interface Assignment {
  readonly generation: bigint;
  /** The uncommitted records by offset, in order. A redelivery replaces its predecessor. */
  readonly records: Map<number, HeldRecord>;
  readonly redeliveries: Set<NodeJS.Timeout>;
  nextOffset: number;
  /** The offset after a batch that could not be decoded. */
  unreadableEnd?: bigint;
  sent: number;
  committed: number;
  resendAt: number;
  isConfirmed: boolean;
  /** What waits for the end of the pause after a rewind. */
  withheld?: HeldRecord[];
  /** When the latest retry is due, before which a rewind delivers nothing. */
  resumeAt: number;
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
    return [...this.#assignments.values()].some((assignment) => reached(assignment) > assignment.committed);
  }

  /** The node itself finishes the commits that it has received before it closes the session. */
  get mayClose(): boolean {
    const isLate = now() > this.#resumedAt + REASSIGNMENT_AWAITED_MS;
    return [...this.#assignments.values()].every((one) => reached(one) <= one.sent && (one.isConfirmed || isLate));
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
    for (let index = 0; index < batch.count; index++) {
      if (batch.offset(index) < first) continue;
      const record = new HeldRecord(arrival, index, 1, 0);
      assignment.records.set(record.offset, record);
      this.#size++;
      if (assignment.withheld) assignment.withheld.push(record);
      else this.host.offer(record);
    }
  }

  settle(record: HeldRecord, action: Action): void {
    if (action.case === "deadLetter") throw failure("FEATURE_NOT_ENABLED", "a stream subscription has no dead letters");
    this.host.settled(record);
    if (action.case === "ack") {
      record.markSettling();
      this.changed.notify();
      this.host.schedule(4 * ++this.#unsentRecords >= this.#size);
    } else {
      this.#redeliver(record, action.case === "retry" ? Number(action.value.delayMs ?? RETRY_DELAY_MS) : undefined);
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

  /** Pauses a partition, and then delivers it again in order from a record on. The earlier deliveries are lost. */
  rewind(first: HeldRecord, delayMs: number, hasFailed?: (record: HeldRecord) => boolean): void {
    const assignment = this.#assignments.get(first.arrival.batch.partition);
    if (!assignment) return;
    const rest = [...assignment.records.values()].filter(({ offset }) => offset >= first.offset);
    this.host.settled(first);
    const withheld = rest.map((old) => {
      const deliveryCount = old.deliveryCount + Number(old.state !== "buffered");
      const failedAttempts = old.failedAttempts + Number(hasFailed?.(old) ?? false);
      const again = new HeldRecord({ ...old.arrival, time: now() }, old.index, deliveryCount, failedAttempts);
      assignment.records.set(again.offset, again);
      old.inDoubt = false;
      return again;
    });
    assignment.withheld = withheld;
    assignment.resumeAt = Math.max(assignment.resumeAt, now() + delayMs);
    lose(rest, "its partition was rewound");
    this.changed.notify();
    const resume = () => {
      assignment.redeliveries.delete(timer);
      if (assignment.withheld !== withheld) return; // The partition was rewound again.
      for (const record of withheld) this.host.offer(record);
      assignment.withheld = undefined;
    };
    const timer = setTimeout(resume, Math.min(Math.max(0, assignment.resumeAt - now()), TIMER_MS_MAX));
    assignment.redeliveries.add(timer);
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

  #assign({ partition, generation, position }: Assigned): void {
    const known = this.#assignments.get(partition);
    if (known?.generation === generation) {
      known.isConfirmed = true; // Nobody else has had the partition, so its records stay.
      return;
    }
    this.#revoke(partition, "its partition was reassigned");
    const offset = Number(position);
    const positions = { nextOffset: offset, sent: offset, committed: offset };
    const empty = { records: new Map(), redeliveries: new Set<NodeJS.Timeout>(), resendAt: 0, resumeAt: 0 };
    this.#assignments.set(partition, { generation, isConfirmed: true, ...positions, ...empty });
    this.listener("onAssigned", partition);
  }

  #revoke(partition: number, cause: string): void {
    const assignment = this.#assignments.get(partition);
    if (!assignment) return;
    this.#assignments.delete(partition);
    this.#size -= assignment.records.size;
    for (const timer of assignment.redeliveries) clearTimeout(timer);
    takeBackCommits(assignment);
    lose(assignment.records.values(), cause);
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

  /** Offers the record again. `delayMs` is absent for a release, which is not a failure. */
  #redeliver(previous: HeldRecord, delayMs: number | undefined): void {
    const { arrival, index } = previous;
    const assignment = this.#assignments.get(arrival.batch.partition);
    previous.finish();
    if (!assignment) return;
    // The transactions of later records could only wait for this one.
    if (assignment.isTransactional) {
      this.rewind(previous, delayMs ?? 0, (other) => delayMs !== undefined && other === previous);
      return;
    }
    assignment.resumeAt = Math.max(assignment.resumeAt, now() + (delayMs ?? 0));
    const failedAttempts = previous.failedAttempts + (delayMs === undefined ? 0 : 1);
    const again = new HeldRecord({ ...arrival, time: now() }, index, previous.deliveryCount + 1, failedAttempts);
    assignment.records.set(again.offset, again);
    const offer = () => {
      assignment.redeliveries.delete(timer);
      this.host.offer(again);
    };
    const timer = setTimeout(offer, Math.min(delayMs ?? 0, TIMER_MS_MAX));
    assignment.redeliveries.add(timer);
  }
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
