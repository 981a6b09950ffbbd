import { fromBinary } from "@bufbuild/protobuf";
import type { QuorumqError } from "../errors.js";
import { fromMessage } from "../failures.js";
import type { ProduceResponse } from "../gen/quorumq/v1/messaging_pb.js";
import { Codec, RecordBatchSchema, RecordSchema } from "../gen/quorumq/v1/records_pb.js";
import { forEachRecord } from "../records/incoming.js";
import { groupOf, nestedField, type PreparedRecord, varintFields } from "../records/outgoing.js";
import { compress } from "../records/zstd.js";
import { encode } from "../transport/stream.js";
import { now } from "../waiting.js";
import type { StoredRecord } from "./receipt.js";

/** An estimate of the memory that a batch takes besides its records. */
export const BATCH_OVERHEAD_BYTES = 1024;
const CAPACITY_MIN = 256;
const EMPTY = Buffer.alloc(0);

/** The memory that a producer's batches take, and who is told when one has its outcome. */
export interface BatchOwner {
  usedBytes: number;
  onSettled(batch: Batch): void;
}

/** Records of one partition that are stored together or not at all. It keeps no objects per record. */
export class Batch {
  count = 0;
  /** The size of the serialised RecordList. */
  size = 0;
  /** Whether a record has a priority, a delay or an expiry, which lowers the limit on records. */
  isScheduled = false;
  /** The sequence of the first record. It is assigned on sending and never changes while a copy may be stored. */
  sequence: number | undefined;
  /** Counts the batches of the partition in the order in which they got their sequences. */
  ordinal = 0;
  /** When the current attempt was sent, if there is one. */
  sentAt: number | undefined;
  /** Whether an attempt may have stored it, or still may. */
  inDoubt = false;
  /** Whether an attempt may have ended at a proxy's body limit. */
  wasCut = false;
  /** Whether the last attempt ended with STALE_PARTITIONS. */
  isStale = false;
  /** Whether all earlier batches were acknowledged when it was last sent. */
  wasFirst = false;
  /** The permanent error of the latest attempt. */
  rejection: QuorumqError | undefined;
  /** Whether the records have their outcome. A batch that has timed out in doubt is still sent after that. */
  isSettled = false;
  /** The promises that have reported an error of this batch to the program, if it awaited them. */
  readonly reports: { isObserved: boolean }[] = [];
  /** The indexes of the records whose partition overrides the hash of their key or deduplication id. */
  #pinned: Set<number> | undefined;
  /** The piece and index of each record, once the batch has been divided. */
  #places: [Batch, number][] = [];
  #bytes = EMPTY;
  #chargedBytes = 0;
  #compressed: Buffer | undefined;
  #outcome: ProduceResponse | QuorumqError | Batch[] | undefined;
  #settled: Promise<void> | undefined;
  #resolve: (() => void) | undefined;

  constructor(
    private readonly owner: BatchOwner,
    readonly partition: number,
    readonly createdAt = now(),
  ) {
    this.#charge();
  }

  /** Whether the program has seen the errors of all failed records. */
  get isObserved(): boolean {
    return this.reports.filter((report) => report.isObserved).length >= this.#failedCount();
  }

  /** The number of bytes that can be appended without allocating. */
  get spareBytes(): number {
    return this.#bytes.length - this.size;
  }

  /** Appends a record and returns its index. Beyond what the record needs, the batch grows only within the limits. */
  append(record: PreparedRecord, capacityMax: number, growthMax: number): number {
    const size = this.size + record.framedSize;
    if (size > this.#bytes.length) {
      const doubled = Math.max(CAPACITY_MIN, 2 * this.#bytes.length);
      this.#resize(Math.max(size, Math.min(doubled, capacityMax, this.#bytes.length + growthMax)));
    }
    record.writeTo(this.#bytes, this.size);
    this.size = size;
    this.isScheduled ||= record.isScheduled;
    const { partition, key, dedupId } = record.source;
    if (partition !== undefined && (key ?? record.group ?? dedupId) !== undefined) this.pin(this.count);
    return this.count++;
  }

  /** Keeps a record in this partition when the batch is routed again. */
  pin(index: number): void {
    (this.#pinned ??= new Set()).add(index);
  }

  /** Frees a large unused capacity once no more records are added. */
  trim(): void {
    if (this.spareBytes > CAPACITY_MIN + this.size / 8) this.#resize(this.size);
  }

  /** Returns the parts of the serialised RecordBatch. */
  serialize(mayCompress: boolean): Uint8Array[] {
    const list = this.#bytes.subarray(0, this.size);
    const compressed = mayCompress ? (this.#compressed ??= compress(list)) : list;
    if (compressed.length >= list.length) {
      this.#compressed &&= list;
      return [varintFields([2, this.count]), ...nestedField(4, list)];
    }
    const head = encode(RecordBatchSchema, {
      recordCount: this.count,
      codec: Codec.ZSTD,
      uncompressedBytes: this.size,
    });
    return [head, ...nestedField(5, compressed)];
  }

  /** Replaces the batch by smaller ones. A record above `recordBytesMax` gets a batch of its own. */
  split(bytesMax: number, recordBytesMax: number): Batch[] {
    let [group, room] = [0, 0];
    return this.#divide((body, framedSize) => {
      const size = body.length > recordBytesMax ? Infinity : framedSize;
      if (size > room) [group, room] = [group + 1, bytesMax];
      room -= size;
      return { group, partition: this.partition };
    });
  }

  /**
   * Replaces the batch by one for each partition that the records' keys, message groups or deduplication ids now
   * select. Records without any, or with an explicit partition, stay where they are.
   */
  reroute(partitionOf: (hashed: Uint8Array | string, isKey: boolean) => number): Batch[] {
    return this.#divide((body, _, isPinned) => {
      const { key, headers, dedupId } = fromBinary(RecordSchema, body);
      const hashed = key ?? groupOf(headers) ?? dedupId;
      const partition = isPinned || !hashed ? this.partition : partitionOf(hashed, key !== undefined);
      return { group: partition, partition };
    });
  }

  /** Moves the records into one piece for each group that `choose` names. */
  #divide(choose: (body: Buffer, framedSize: number, isPinned: boolean) => { group: number; partition: number }) {
    const groups = new Map<number, { piece: Batch; parts: Buffer[] }>();
    // This batch stays charged for the pieces, and has its outcome when all of them have theirs.
    let settled = 0;
    const owner = { usedBytes: 0, onSettled: () => ++settled === groups.size && this.#settle(pieces) };
    forEachRecord(this.#bytes.subarray(0, this.size), (start, end) => {
      const body = this.#bytes.subarray(start, end);
      const framed = Buffer.concat(nestedField(1, body));
      const isPinned = this.#pinned?.has(this.#places.length) ?? false;
      const { group, partition } = choose(body, framed.length, isPinned);
      const { piece, parts } = groups.get(group) ?? { piece: new Batch(owner, partition, this.createdAt), parts: [] };
      if (parts.push(framed) === 1) groups.set(group, { piece, parts });
      if (isPinned) piece.pin(piece.count);
      this.#places.push([piece, piece.count++]);
    });
    const pieces: Batch[] = [...groups.values()].map(({ piece, parts }) => {
      piece.#bytes = Buffer.concat(parts);
      return Object.assign(piece, {
        size: piece.#bytes.length,
        inDoubt: this.inDoubt && piece.partition === this.partition,
      });
    });
    this.#bytes = EMPTY;
    this.#compressed = undefined;
    return pieces;
  }

  /** Reports the outcome, unless it has been reported, and frees the records. */
  finish(outcome: ProduceResponse | QuorumqError): void {
    this.#bytes = EMPTY;
    this.#compressed = undefined;
    this.#settle(outcome);
  }

  /** Reports a failure but keeps the records, because later ones must not be stored without them. */
  giveUp(error: QuorumqError): void {
    this.#settle(error);
  }

  /** Resolves when the records have their outcome. It never rejects. */
  settled(): Promise<void> {
    return (this.#settled ??= this.isSettled ? Promise.resolve() : new Promise((resolve) => (this.#resolve = resolve)));
  }

  /** Returns the outcome of one record of a settled batch. */
  outcome(index: number): StoredRecord | QuorumqError {
    const outcome = this.#outcome;
    if (outcome instanceof Error) return outcome;
    if (Array.isArray(outcome)) {
      const place = this.#places[index];
      if (place) return place[0].outcome(place[1]);
    } else if (outcome) {
      const result = outcome.results[index];
      if (result?.error) return fromMessage(result.error);
      const { appendTimeMs, duplicate } = result ?? outcome;
      const offset = result?.offset ?? outcome.baseOffset + BigInt(index);
      return { partition: this.partition, offset, appendTimeMs: Number(appendTimeMs), duplicate };
    }
    throw new RangeError(`record ${index} has no outcome`);
  }

  /** Returns the first error of any record. */
  firstError(): QuorumqError | undefined {
    const outcome = this.#outcome;
    if (outcome instanceof Error) return outcome;
    if (Array.isArray(outcome)) return outcome.map((piece) => piece.firstError()).find(Boolean);
    const error = outcome?.results.find((result) => result.error)?.error;
    return error && fromMessage(error);
  }

  #failedCount(): number {
    const outcome = this.#outcome;
    if (outcome instanceof Error) return this.count;
    if (Array.isArray(outcome)) return outcome.reduce((sum, piece) => sum + piece.#failedCount(), 0);
    return outcome?.results.filter((result) => result.error).length ?? 0;
  }

  #settle(outcome: ProduceResponse | QuorumqError | Batch[]): void {
    if (this.isSettled) return;
    this.isSettled = true;
    this.#outcome = outcome;
    this.owner.usedBytes -= this.#chargedBytes;
    this.#resolve?.();
    this.owner.onSettled(this);
  }

  #resize(capacity: number): void {
    // A slice of Node's shared pool would keep the whole pool chunk alive.
    const bytes = Buffer.allocUnsafeSlow(capacity);
    this.#bytes.copy(bytes, 0, 0, this.size);
    this.#bytes = bytes;
    this.#charge();
  }

  #charge(): void {
    if (this.isSettled) return;
    const bytes = this.#bytes.length + BATCH_OVERHEAD_BYTES;
    this.owner.usedBytes += bytes - this.#chargedBytes;
    this.#chargedBytes = bytes;
  }
}
