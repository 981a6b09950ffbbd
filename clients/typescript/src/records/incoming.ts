// Decodes deliveries. Keys and values are sliced out by hand, because generated code is much slower per record.

import { isUtf8 } from "node:buffer";
import { fromBinary } from "@bufbuild/protobuf";
import { BinaryReader, WireType } from "@bufbuild/protobuf/wire";
import { failure, messageOf } from "../failures.js";
import type { OpaqueDelivery } from "../gen/quorumq/v1/columns_pb.js";
import { Codec, RecordBatchSchema, RecordSchema } from "../gen/quorumq/v1/records_pb.js";
import { asBuffer } from "./bytes.js";
import { decodeHeader, type Header } from "./headers.js";
import { decompress } from "./zstd.js";

/** A stored record. Times are milliseconds since the Unix epoch. */
export interface ReceivedRecord {
  /** The topic's name as the program gave it. */
  readonly topic: string;
  /** The partition that stores the record. */
  readonly partition: number;
  /** The record's position in its partition. */
  readonly offset: bigint;
  /** The key. It shares memory with its batch, so copy it to keep it for long. */
  readonly key: Buffer | null;
  /** The value. It shares memory with its batch, so copy it to keep it for long. */
  readonly value: Buffer | null;
  /** The headers in the order of sending. Names may repeat. */
  readonly headers: readonly Header[];
  /** The producer's timestamp, or else the time of the append. */
  readonly timestampMs: number;
  /** When the partition stored the record. */
  readonly appendTimeMs: number;
  /** The subject, if the record has one. */
  readonly subject: string | undefined;
  /** The priority, from 0 to 9, or up to 255 if it was published through AMQP. */
  readonly priority: number;
  /** The deduplication id, if the record has one. */
  readonly dedupId: string | undefined;
  /** The earliest time at which queues deliver the record, if it is delayed. */
  readonly deliverAtMs: number | undefined;
  /** The time at which queues drop the record, if it expires. */
  readonly expiresAtMs: number | undefined;
  /** Returns the text of the last header with this name, if it is a string or UTF-8 bytes. */
  headerText(name: string): string | undefined;
}

const BATCH_BYTES_MAX = 16 * 1024 * 1024;
const NO_HEADERS: readonly Header[] = Object.freeze([]);
const KEY_TAG = 0x0a;
const VALUE_TAG = 0x12;

class DecodedRecord implements ReceivedRecord {
  key: Buffer | null = null;
  value: Buffer | null = null;
  headers = NO_HEADERS;
  timestampMs: number;
  subject: string | undefined;
  priority = 0;
  dedupId: string | undefined;
  deliverAtMs: number | undefined;
  expiresAtMs: number | undefined;

  constructor(
    readonly topic: string,
    readonly partition: number,
    readonly offset: bigint,
    readonly appendTimeMs: number,
  ) {
    this.timestampMs = appendTimeMs;
  }

  headerText(name: string): string | undefined {
    const value = this.headers.findLast((header) => header.name === name)?.value;
    if (value instanceof Uint8Array && isUtf8(value)) return asBuffer(value).toString();
    return typeof value === "string" ? value : undefined;
  }
}

/**
 * @internal The checked records of a delivery. A record with only a key and a value becomes an object when it is asked
 * for, because objects that wait in a buffer survive garbage collections, each of which copies them.
 */
export class ReceivedBatch {
  readonly partition: number;
  readonly appendTimeMs: number;
  readonly #baseOffset: number;
  /** Four numbers per record: the start and end of its key, and of its value. An absent field ends at 0. */
  readonly #bounds: number[] = [];
  /** The records that have further fields, by index. */
  readonly #parsed: (ReceivedRecord | undefined)[] = [];

  constructor(
    private readonly topic: string,
    delivery: OpaqueDelivery,
    private readonly offsetDeltas: readonly number[],
    private readonly list: Buffer,
  ) {
    this.partition = delivery.partition;
    this.appendTimeMs = Number(delivery.appendTimeMs);
    this.#baseOffset = Number(delivery.baseOffset);
    forEachRecord(list, (start, end) => this.#add(start, end));
  }

  get count(): number {
    return this.#parsed.length;
  }

  offset(index: number): number {
    return this.#baseOffset + (this.offsetDeltas[index] ?? index);
  }

  expiresAtMs(index: number): number | undefined {
    return this.#parsed[index]?.expiresAtMs;
  }

  record(index: number): ReceivedRecord {
    const parsed = this.#parsed[index];
    if (parsed) return parsed;
    const record = this.#blank(index);
    record.key = this.#slice(4 * index);
    record.value = this.#slice(4 * index + 2);
    return record;
  }

  #blank(index: number): DecodedRecord {
    return new DecodedRecord(this.topic, this.partition, BigInt(this.offset(index)), this.appendTimeMs);
  }

  #slice(slot: number): Buffer | null {
    const end = this.#bounds[slot + 1];
    return end ? this.list.subarray(this.#bounds[slot], end) : null;
  }

  #add(start: number, end: number): void {
    const { list, count } = this;
    this.#bounds.push(0, 0, 0, 0);
    for (let position = start; position < end;) {
      const tag = list[position++];
      if (tag !== KEY_TAG && tag !== VALUE_TAG) {
        this.#parsed.push(decodeAllFields(list.subarray(start, end), this.#blank(count)));
        return;
      }
      let length = 0;
      for (let scale = 1, byte = 0x80; byte > 0x7f; scale *= 0x80) {
        byte = list[position++] ?? 0;
        length += (byte & 0x7f) * scale;
      }
      if (!(position + length <= end)) throw new Error("a record is truncated");
      const slot = 4 * count + (tag === KEY_TAG ? 0 : 2);
      this.#bounds[slot] = position;
      this.#bounds[slot + 1] = position += length;
    }
    this.#parsed.push(undefined);
  }
}

/** @internal Returns all records of a delivery. It throws like `decodeBatch`. */
export function decodeDelivery(topic: string, delivery: OpaqueDelivery): ReceivedRecord[] {
  const batch = decodeBatch(topic, delivery);
  return Array.from({ length: batch.count }, (_, index) => batch.record(index));
}

/** @internal Throws CORRUPT or FEATURE_NOT_ENABLED if the records of a delivery cannot be read. */
export function decodeBatch(topic: string, delivery: OpaqueDelivery): ReceivedBatch {
  const { partition, baseOffset, nextOffset } = delivery;
  const where = () => `partition ${partition}, offsets ${baseOffset} to ${nextOffset - 1n}`;
  let codec = Codec.UNSPECIFIED;
  try {
    const { batch, list } = splitBatch(delivery.batch);
    codec = batch.codec;
    if (batch.uncompressedBytes > BATCH_BYTES_MAX) throw new Error(`it declares ${batch.uncompressedBytes} bytes`);
    const { case: kind, value } = batch.body;
    const bytes = kind === "compressed" ? decompress(asBuffer(value), batch.uncompressedBytes) : list;
    const records = new ReceivedBatch(topic, delivery, batch.offsetDeltas, bytes);
    if (records.count !== batch.recordCount) throw new Error(`it has ${records.count} of ${batch.recordCount} records`);
    return records;
  } catch (error) {
    if (codec > Codec.ZSTD) throw failure("FEATURE_NOT_ENABLED", `${where()}: codec ${codec} is not supported`);
    throw failure("CORRUPT", `${where()}: cannot decode the batch: ${messageOf(error)}`);
  }
}

/** @internal Calls `visit` with the bounds of each serialised record of a RecordList. */
export function forEachRecord(list: Buffer, visit: (start: number, end: number) => void): void {
  for (const reader = new BinaryReader(list); reader.pos < reader.len;) {
    const [field, type] = reader.tag();
    if (field === 1 && type === WireType.LengthDelimited) {
      const end = reader.uint32() + reader.pos;
      if (end > reader.len) throw new Error("a record is truncated");
      visit(reader.pos, end);
      reader.pos = end;
    } else {
      reader.skip(type, field);
    }
  }
}

/** Parses a RecordBatch, except for its plain records (field 4), which stay serialised. */
function splitBatch(bytes: Uint8Array) {
  const others: Uint8Array[] = [];
  const lists: Uint8Array[] = [];
  for (const reader = new BinaryReader(bytes); reader.pos < reader.len;) {
    const start = reader.pos;
    const [field, type] = reader.tag();
    if (field === 4 && type === WireType.LengthDelimited) {
      lists.push(reader.bytes());
    } else {
      reader.skip(type, field);
      others.push(bytes.subarray(start, reader.pos));
    }
  }
  const list = lists.length === 1 && lists[0] ? asBuffer(lists[0]) : Buffer.concat(lists);
  return { batch: fromBinary(RecordBatchSchema, Buffer.concat(others)), list };
}

function decodeAllFields(body: Buffer, record: DecodedRecord): ReceivedRecord {
  const { key, value, headers, timestampMs, subject, priority, dedupId, due, expiry } = fromBinary(RecordSchema, body);
  record.key = key ? asBuffer(key) : null;
  record.value = value ? asBuffer(value) : null;
  record.headers = headers.map(decodeHeader);
  record.timestampMs = Number(timestampMs ?? record.appendTimeMs);
  record.subject = subject || undefined;
  record.priority = priority;
  record.dedupId = dedupId || undefined;
  if (due.value) record.deliverAtMs = Number(due.value) + (due.case === "delayMs" ? record.appendTimeMs : 0);
  if (expiry.value) record.expiresAtMs = Number(expiry.value) + (expiry.case === "ttlMs" ? record.appendTimeMs : 0);
  return record;
}
