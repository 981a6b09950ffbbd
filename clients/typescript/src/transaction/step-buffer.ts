import { create, toBinary } from "@bufbuild/protobuf";
import type { AckRequest } from "../gen/quorumq/v1/messaging_pb.js";
import { type Record as RecordMessage, RecordSchema } from "../gen/quorumq/v1/records_pb.js";
import { PublishRequestSchema } from "../gen/quorumq/v1/routing_pb.js";
import {
  TransactionRecordsSchema,
  type TransactRequest,
  TransactRequestSchema,
} from "../gen/quorumq/v1/transactions_pb.js";

/** This leaves room below nginx's default limit of 1 MiB for what is not counted. */
const STEP_BYTES = 900_000;
/** This leaves room for the positions among the 20,000 items that a step may have. */
const STEP_ITEMS = 10_000;
const PUBLISH_RECORDS_MAX = 1000;
const FRAMING_BYTES = 15;
const ACK_BYTES = 40;

interface Entry {
  topic: string;
  partition: number | undefined;
  records: { record: RecordMessage; size: number }[];
}

/** Gathers the work of one step of a transaction. */
export class StepBuffer {
  readonly #request = create(TransactRequestSchema);
  readonly #entries: Entry[] = [];
  /** The entries that take more records, by topic and partition. */
  readonly #open = new Map<string, Map<number | undefined, Entry>>();
  #bytes = 0;
  #items = 0;

  get isEmpty(): boolean {
    return this.#items === 0;
  }

  get isFull(): boolean {
    return this.#bytes >= STEP_BYTES || this.#items >= STEP_ITEMS;
  }

  /** A record of any size can have a step of its own. */
  hasRoom({ key, value }: RecordMessage): boolean {
    return this.isEmpty || this.#bytes + (key?.length ?? 0) + (value?.length ?? 0) <= STEP_BYTES;
  }

  addRecord(topic: string, partition: number | undefined, record: RecordMessage): void {
    const size = this.#count(sizeOf(record));
    let entries = this.#open.get(topic);
    // The node may choose a partition that other records name. Mixing the two kinds of entry would then reorder them.
    if (entries?.has(undefined) !== (partition === undefined))
      this.#open.set(topic, (entries = new Map<number | undefined, Entry>()));
    let entry = entries.get(partition);
    if (!entry) {
      entries.set(partition, (entry = { topic, partition, records: [] }));
      this.#entries.push(entry);
    }
    entry.records.push({ record, size });
  }

  addPublish(namespace: string, exchange: string, record: RecordMessage): void {
    this.#count(sizeOf(record));
    const last = this.#request.publishes.at(-1);
    if (last?.exchange === exchange && last.records.length < PUBLISH_RECORDS_MAX) last.records.push(record);
    else this.#request.publishes.push(create(PublishRequestSchema, { namespace, exchange, records: [record] }));
  }

  /** Takes a request with one range, and merges it with the previous one if both concern the same subscription. */
  addAck(ack: AckRequest): void {
    this.#count(ACK_BYTES);
    const last = this.#request.acks.at(-1);
    if (last?.topic === ack.topic && last.subscriptionId === ack.subscriptionId)
      last.settlements.push(...ack.settlements);
    else this.#request.acks.push(ack);
  }

  /** Returns the step, with batches that their topics accept. A single record needs no limit. */
  async finish(batchLimit: (topic: string) => Promise<number>): Promise<TransactRequest> {
    for (const { topic, partition, records } of this.#entries) {
      const limit = records.length > 1 ? await batchLimit(topic) : 0;
      const batches: RecordMessage[][] = [];
      let bytes = Infinity;
      for (const { record, size } of records) {
        if ((bytes += size) > limit) {
          batches.push([]);
          bytes = size;
        }
        batches.at(-1)?.push(record);
      }
      for (const some of batches) {
        const batch = { recordCount: some.length, body: { case: "records" as const, value: { records: some } } };
        this.#request.records.push(create(TransactionRecordsSchema, { topic, partition, batch }));
      }
    }
    return this.#request;
  }

  #count(bytes: number): number {
    this.#bytes += bytes;
    this.#items++;
    return bytes;
  }
}

/** Measures the key and the value without serialising them. */
function sizeOf({ key, value, ...others }: RecordMessage): number {
  return FRAMING_BYTES + (key?.length ?? 0) + (value?.length ?? 0) + toBinary(RecordSchema, others).length;
}
