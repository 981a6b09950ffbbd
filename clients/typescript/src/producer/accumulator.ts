import { failure } from "../failures.js";
import { KeyHash, type TopicMetadata } from "../gen/quorumq/v1/admin_pb.js";
import type { PreparedRecord } from "../records/outgoing.js";
import { partitionForKey, type Route } from "../transport/route.js";
import { Batch, BATCH_OVERHEAD_BYTES, type BatchOwner } from "./batch.js";
import { PartitionQueue } from "./partition-queue.js";
import { BatchReceipt } from "./receipt.js";
import type { ProducerSettings } from "./settings.js";

/** The lowest feature level of a topic that takes priorities, delays and expiry times. */
const SCHEDULING_LEVEL = 2;

/** The part of the buffer that is left for what an outage allocates besides batches, such as errors and connections. */
const RESERVED_SHARE = 1 / 32;

/** Is told about the life of each batch. */
export interface BatchListener {
  onOpened(queue: PartitionQueue): void;
  onSettled(batch: Batch): void;
}

/** Assigns records to partitions and batches, within the limits of the topic and of the buffer. It does no I/O. */
export class Accumulator implements BatchOwner {
  usedBytes = 0;
  /** The batches that have no outcome yet. */
  readonly unsettled = new Set<Batch>();
  /** Its slot map has chosen the partitions of all batches. */
  routing: TopicMetadata;
  /** The latest epoch that a partition has rejected with STALE_PARTITIONS. */
  staleEpoch: bigint | undefined;
  readonly #queues: PartitionQueue[] = [];
  readonly #dedupQueues = new Map<number, PartitionQueue>();
  #sticky: PartitionQueue | undefined;
  #turn: number;

  constructor(
    private readonly route: Route,
    private readonly newQueue: (partition: number) => PartitionQueue,
    private readonly settings: ProducerSettings,
    private readonly listener: BatchListener,
    private readonly isNamed = false,
  ) {
    this.routing = route.metadata;
    this.#addQueues();
    this.#turn = Math.floor(Math.random() * this.#queues.length);
  }

  /**
   * Whether the topic has a newer slot map to switch to. A named producer waits for STALE_PARTITIONS, because a new
   * partition cannot tell that the name was taken over, whereas an old one says so first.
   */
  get isOutdated(): boolean {
    const { partitionEpoch } = this.routing;
    return this.route.metadata.partitionEpoch > partitionEpoch && (!this.isNamed || this.staleEpoch === partitionEpoch);
  }

  /** Switches to the latest slot map and redistributes all batches, unless one is in flight or in doubt. */
  reroute(): void {
    if (!this.isOutdated) return;
    const queues = [...this.#queues, ...this.#dedupQueues.values()];
    if (queues.some((queue) => queue.inFlight > 0 || queue.hasDoubt)) return;
    this.routing = this.route.metadata;
    this.#addQueues();
    const unsent = queues.flatMap((queue) => queue.takeAll().map((batch) => ({ batch, hasId: !queue.identity })));
    // A stable sort keeps the order of each key.
    for (const { batch, hasId } of unsent.sort((a, b) => a.batch.createdAt - b.batch.createdAt)) {
      if (batch.isSettled) continue;
      for (const piece of batch.reroute((hashed, isKey) => this.#partitionOf(hashed, isKey))) {
        const queue = hasId ? this.#dedupQueue(piece.partition) : this.#queue(piece.partition);
        queue.batches.push(piece);
        this.listener.onOpened(queue);
      }
    }
  }

  /** Throws if the topic would reject the record, and with it the whole batch. */
  check(record: PreparedRecord): void {
    const { name, metadata } = this.route;
    const { recordBytesMax, batchBytesMax, featureLevel } = metadata;
    this.reroute();
    if (record.source.partition !== undefined) this.#queue(this.route.checkPartition(record.source.partition));
    if (record.size > recordBytesMax || record.size > batchBytesMax) {
      const limit = Math.min(recordBytesMax, batchBytesMax);
      throw failure("RECORD_TOO_LARGE", `the record has ${record.size} bytes, but topic ${name} allows ${limit}`);
    }
    if (record.isScheduled && featureLevel > 0 && featureLevel < SCHEDULING_LEVEL) {
      const message = `priorities, delays and expiry need feature level ${SCHEDULING_LEVEL}, which topic ${name} lacks`;
      throw failure("FEATURE_NOT_ENABLED", message);
    }
    const { key, value, partition } = record.source;
    const isHashedTombstone = key != null && value == null && partition === undefined;
    if (isHashedTombstone && (metadata.keyHash || this.route.defaultKeyHash) === KeyHash.UNKNOWN) {
      const message = `a tombstone could miss its key, because the stored keys of topic ${name} do not tell their hash`;
      throw failure("BAD_REQUEST", `${message}; set the topic's key_hash, or name the partition`);
    }
  }

  /** Copies a checked record into a batch. Returns nothing if the buffer is full. An empty buffer takes any record. */
  add(record: PreparedRecord): BatchReceipt | undefined {
    const queue = this.#queueFor(record);
    const open = this.#fits(queue, record) ? queue.open : undefined;
    const usableBytes = Math.ceil(this.settings.bufferBytesMax * (1 - RESERVED_SHARE));
    const room = usableBytes - this.usedBytes - (open ? 0 : BATCH_OVERHEAD_BYTES);
    if (record.framedSize > room + (open?.spareBytes ?? 0) && this.unsettled.size > 0) return undefined;
    const batch = open ?? this.#openBatch(queue);
    return new BatchReceipt(batch, batch.append(record, this.settings.batchBytesMax, room));
  }

  onSettled(batch: Batch): void {
    this.unsettled.delete(batch);
    this.listener.onSettled(batch);
  }

  #queueFor(record: PreparedRecord): PartitionQueue {
    const { key, dedupId } = record.source;
    const hashed = key ?? record.group ?? dedupId;
    let { partition } = record.source;
    if (hashed !== undefined) partition ??= this.#partitionOf(hashed, hashed === key);
    if (partition === undefined) return this.#stickyQueue(record);
    return dedupId === undefined ? this.#queue(partition) : this.#dedupQueue(partition);
  }

  #partitionOf(hashed: Uint8Array | string, isKey: boolean): number {
    const { partitionCount, hashSlots, slotMap } = this.routing;
    const keyHash = isKey ? this.routing.keyHash || this.route.defaultKeyHash : this.routing.keyHash;
    return partitionForKey(hashed, { partitionCount, hashSlots, slotMap, keyHash });
  }

  #addQueues(): void {
    while (this.#queues.length < this.routing.partitionCount) this.#queues.push(this.newQueue(this.#queues.length));
  }

  #dedupQueue(partition: number): PartitionQueue {
    const queue = this.#dedupQueues.get(partition) ?? new PartitionQueue(partition);
    this.#dedupQueues.set(partition, queue);
    return queue;
  }

  /** Records without a key fill one batch at a time. The next one goes to the partition with the fewest batches. */
  #stickyQueue(record: PreparedRecord): PartitionQueue {
    if (this.#sticky?.open) {
      if (this.#fits(this.#sticky, record)) return this.#sticky;
      this.#sticky.seal();
    }
    let best = this.#queue(this.#turn);
    for (let step = 1; step < this.#queues.length && best.batches.length > 0; step++) {
      const queue = this.#queue((this.#turn + step) % this.#queues.length);
      if (queue.batches.length < best.batches.length) best = queue;
    }
    this.#turn = (best.partition + 1) % this.#queues.length;
    return (this.#sticky = best);
  }

  #queue(partition: number): PartitionQueue {
    const queue = this.#queues[partition];
    if (!queue) throw failure("PARTITION_NOT_FOUND", `topic ${this.route.name} has no partition ${partition}`);
    return queue;
  }

  #fits({ open, identity }: PartitionQueue, record: PreparedRecord): boolean {
    if (!open) return false;
    const { batchBytesMax } = this.route.metadata;
    const countMax = !identity ? 1000 : open.isScheduled || record.isScheduled ? 50_000 : 100_000;
    const bytesMax = Math.min(this.settings.batchBytesMax, batchBytesMax);
    return open.count < countMax && open.size + record.framedSize <= bytesMax;
  }

  #openBatch(queue: PartitionQueue): Batch {
    queue.seal();
    const batch = (queue.open = new Batch(this, queue.partition));
    this.unsettled.add(batch);
    this.listener.onOpened(queue);
    return batch;
  }
}
