// Serialises records straight into the bytes of a batch. Generated code would allocate and copy for each of them.

import { create, type MessageInitShape, type MessageShape } from "@bufbuild/protobuf";
import { RecordSchema } from "../gen/quorumq/v1/records_pb.js";
import { epochMs, integer, text, YEAR_MS } from "../options.js";
import { encode } from "../transport/stream.js";
import { bodyOf, type Codec, isBody } from "../values/codec.js";
import { jsonCodec } from "../values/json.js";
import { encodeHeaders, headerEntries, HEADERS_MAX, type HeadersInit } from "./headers.js";

/** A record to send. Strings are encoded as UTF-8. Times are a `Date` or milliseconds since the Unix epoch. */
export interface OutgoingRecord {
  /** Selects the partition. An empty key is a key like any other. Without one, the header `JMSXGroupID` selects it. */
  key?: Uint8Array | string | null;
  /** Bytes, a string, or a value for the client's codec, by default JSON. A null or absent value is not an empty one. */
  value?: unknown;
  /** At most 1,000 headers. Names that start with `quorumq-` are reserved. */
  headers?: HeadersInit;
  /** Overrides the partition that the key selects. */
  partition?: number;
  /** When the record was created. The default is the time of the append. */
  timestampMs?: Date | number;
  /** A partition stores each id once within the topic's deduplication window. */
  dedupId?: string;
  /** Dot-separated words for the subject filters of queues. */
  subject?: string;
  /** Queues deliver higher priorities first. It ranges from 0, the default, to 9. */
  priority?: number;
  /** Queues deliver the record no earlier than this long after the append. */
  delayMs?: number;
  /** Queues deliver the record no earlier than this time. It excludes `delayMs`. */
  deliverAtMs?: Date | number;
  /** Queues drop the record this long after the append. */
  ttlMs?: number;
  /** Queues drop the record at this time. It excludes `ttlMs`. */
  expiresAtMs?: Date | number;
}

/** A record for an exchange or a named queue. Its `subject` is the routing key. */
export type RoutedRecord = Omit<OutgoingRecord, "partition">;

/** A record whose value needs no codec. */
type EncodedRecord = OutgoingRecord & { value?: Uint8Array | string | null };

const FIELDS: Record<keyof OutgoingRecord, true> = {
  key: true,
  value: true,
  headers: true,
  partition: true,
  timestampMs: true,
  dedupId: true,
  subject: true,
  priority: true,
  delayMs: true,
  deliverAtMs: true,
  ttlMs: true,
  expiresAtMs: true,
};

/** @internal A validated record whose size is known. */
export class PreparedRecord {
  source: EncodedRecord;
  /** The size of the serialised Record. */
  readonly size: number;
  /** Whether it has a priority, a delay or an expiry. */
  readonly isScheduled: boolean;
  /** The message group of a record without a key. */
  readonly group: Uint8Array | undefined;
  readonly #keyBytes: number;
  readonly #valueBytes: number;
  readonly #otherFields: Uint8Array | undefined;

  /** Throws a TypeError or RangeError for what every node would reject, since that would fail a whole batch. */
  constructor(record: OutgoingRecord, codec = jsonCodec) {
    const source = (this.source = encoded(record, codec));
    const { priority, delayMs, deliverAtMs, ttlMs, expiresAtMs, headers, timestampMs, dedupId, subject } = source;
    this.isScheduled = Boolean(priority) || (delayMs ?? deliverAtMs ?? ttlMs ?? expiresAtMs) !== undefined;
    const isPlain = (headers ?? timestampMs ?? dedupId ?? subject ?? priority) === undefined && !this.isScheduled;
    const fields = isPlain ? undefined : otherFields(source);
    this.#otherFields = fields && encode(RecordSchema, fields);
    this.#keyBytes = byteLength("key", source.key);
    this.group = this.#keyBytes < 0 ? groupOf(fields?.headers) : undefined;
    this.#valueBytes = byteLength("value", source.value);
    this.size = fieldSize(this.#keyBytes) + fieldSize(this.#valueBytes) + (this.#otherFields?.length ?? 0);
  }

  /** The size of the record as an element of a RecordList. */
  get framedSize(): number {
    return fieldSize(this.size);
  }

  /** Copies what the program could change while the record waits for buffer space. */
  detach(): this {
    const { key, value, partition, dedupId } = this.source;
    this.source = { key: copy(key), value: copy(value), partition, dedupId };
    return this;
  }

  /** Writes `framedSize` bytes. */
  writeTo(target: Buffer, position: number): void {
    position = writeFieldHeader(target, position, 1, this.size);
    position = writeBytes(target, position, 1, this.source.key, this.#keyBytes);
    position = writeBytes(target, position, 2, this.source.value, this.#valueBytes);
    if (this.#otherFields) target.set(this.#otherFields, position);
  }
}

/** @internal Returns the message group that the headers name. */
export function groupOf(headers: MessageInitShape<typeof RecordSchema>["headers"]): Uint8Array | undefined {
  return headers?.find(({ name, value }) => name === "JMSXGroupID" && value !== undefined)?.value;
}

/** @internal Returns an encoded copy of a record that will be sent later, so that the program can change its own. */
export function snapshot(record: OutgoingRecord, codec: Codec): OutgoingRecord {
  const source = encoded(record, codec);
  const headers = source.headers && headerEntries(source.headers);
  return { ...source, key: copy(source.key), value: copy(source.value) ?? null, headers };
}

/** @internal Validates a record, and returns a copy in protocol form. */
export function toMessage(record: OutgoingRecord, codec: Codec): MessageShape<typeof RecordSchema> {
  const source = encoded(record, codec);
  const message = create(RecordSchema, otherFields(source));
  for (const name of ["key", "value"] as const) {
    const data = source[name];
    if (byteLength(name, data) >= 0)
      message[name] = typeof data === "string" ? Buffer.from(data) : Buffer.from(data ?? []);
  }
  return message;
}

/** @internal Converts a record for an exchange, which has no partitions. */
export function toRoutedMessage(source: OutgoingRecord, codec: Codec): MessageShape<typeof RecordSchema> {
  const message = toMessage(source, codec);
  if (source.partition !== undefined) throw new TypeError("a record for an exchange or a named queue has no partition");
  return message;
}

/** @internal Returns the parts of a length-delimited field whose contents are `parts`. */
export function nestedField(field: number, ...parts: Uint8Array[]): Uint8Array[] {
  const length = parts.reduce((sum, part) => sum + part.length, 0);
  const header = Buffer.allocUnsafe(fieldSize(length) - length);
  writeFieldHeader(header, 0, field, length);
  return [header, ...parts];
}

/** @internal Serialises integer fields, given as pairs of a field number below 16 and an unsigned value. */
export function varintFields(...fields: [number, number | bigint][]): Uint8Array {
  const bytes: number[] = [];
  for (const field of fields) {
    bytes.push(field[0] << 3);
    let rest = BigInt(field[1]);
    for (; rest > 0x7fn; rest >>= 7n) bytes.push(Number(rest & 0x7fn) | 0x80);
    bytes.push(Number(rest));
  }
  return Buffer.from(bytes);
}

function encoded(record: OutgoingRecord, codec: Codec): EncodedRecord {
  const { value } = record;
  // The common case comes first, and needs no further check.
  if (value instanceof Uint8Array || typeof value === "string") return record as EncodedRecord;
  checkShape(record);
  return isBody(value) ? (record as EncodedRecord) : { ...record, value: bodyOf(value, codec) };
}

function copy(data: OutgoingRecord["key"]): OutgoingRecord["key"] {
  return data instanceof Uint8Array ? Buffer.from(data) : data;
}

/** @internal Throws if the program has passed its payload in place of a record. */
export function checkShape(source: OutgoingRecord): void {
  if (typeof source !== "object" || source instanceof Uint8Array || Array.isArray(source)) {
    throw new TypeError("a record must be an object, such as { value }");
  }
  // Without a body, an unknown field is most likely a part of the payload, which would be lost silently.
  if (source.value === undefined || !isBody(source.value)) {
    const unknown = Object.keys(source).find((name) => !Object.hasOwn(FIELDS, name));
    if (unknown !== undefined) throw new TypeError(`a record has no field ${unknown}; put its content in value`);
  }
}

/** Returns -1 for an absent field. */
function byteLength(name: string, data: unknown): number {
  if (data instanceof Uint8Array) return data.length;
  if (typeof data === "string") return Buffer.byteLength(data);
  if (data === undefined || data === null) return -1;
  throw new TypeError(`${name} must be a string, a Uint8Array or null, not ${typeof data}`);
}

function fieldSize(length: number): number {
  return length < 0 ? 0 : 1 + Math.ceil((32 - Math.clz32(length | 1)) / 7) + length;
}

function writeFieldHeader(target: Buffer, position: number, field: number, length: number): number {
  target[position++] = (field << 3) | 2;
  for (; length > 0x7f; length >>>= 7) target[position++] = (length & 0x7f) | 0x80;
  target[position++] = length;
  return position;
}

function writeBytes(target: Buffer, position: number, field: number, data: OutgoingRecord["key"], length: number) {
  if (data === undefined || data === null) return position;
  position = writeFieldHeader(target, position, field, length);
  if (typeof data === "string") target.write(data, position, length);
  else target.set(data, position);
  return position + length;
}

function otherFields(record: OutgoingRecord): MessageInitShape<typeof RecordSchema> {
  const { headers, timestampMs, dedupId, subject, priority, delayMs, deliverAtMs, ttlMs, expiresAtMs } = record;
  if (delayMs !== undefined && deliverAtMs !== undefined) throw new TypeError("give either delayMs or deliverAtMs");
  if (ttlMs !== undefined && expiresAtMs !== undefined) throw new TypeError("give either ttlMs or expiresAtMs");
  const fields: MessageInitShape<typeof RecordSchema> = {};
  if (headers !== undefined) fields.headers = encodeHeaders(headers, HEADERS_MAX);
  if (timestampMs !== undefined) fields.timestampMs = epochMs("timestampMs", timestampMs);
  if (dedupId !== undefined) fields.dedupId = text("dedupId", dedupId, 1, 200);
  if (subject !== undefined) fields.subject = text("subject", subject, 0, 1000);
  if (priority !== undefined) fields.priority = integer("priority", priority, 0, 9);
  if (delayMs !== undefined) fields.due = { case: "delayMs", value: BigInt(integer("delayMs", delayMs, 0, YEAR_MS)) };
  if (deliverAtMs !== undefined) fields.due = { case: "deliverAtMs", value: epochMs("deliverAtMs", deliverAtMs) };
  if (ttlMs !== undefined) fields.expiry = { case: "ttlMs", value: BigInt(integer("ttlMs", ttlMs, 1, YEAR_MS)) };
  if (expiresAtMs !== undefined) fields.expiry = { case: "expiresAtMs", value: epochMs("expiresAtMs", expiresAtMs) };
  return fields;
}
