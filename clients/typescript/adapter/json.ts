// The JSON values of the adapter protocol, which tests/languages/README.md defines.

import type { JsonValue } from "@bufbuild/protobuf";
import {
  type Header,
  type OutgoingRecord,
  QuorumqError,
  type ReceivedRecord,
  type Start,
  TransactionAbortedError,
} from "@quorumq/client";

type Bytes = string | null;
type JsonStart = "earliest" | "latest" | { offset: number } | { time_ms: number };
type JsonHeader = { name: string; type: Header["type"]; value: string | number | boolean | null };
type JsonRecord = Omit<OutgoingRecord, "key" | "value" | "headers"> & {
  key?: Bytes;
  value?: Bytes;
  headers?: JsonHeader[];
};

/** The arguments of all commands, with their names in camel case. Options that are not listed are passed through. */
export interface Command {
  id: number;
  op: string;
  client: string;
  producer: string;
  reader: string;
  consumer: string;
  topic: string;
  subscription: string;
  config: JsonValue;
  allowDataLoss?: boolean;
  request: JsonValue;
  start?: JsonStart;
  starts?: Record<string, JsonStart>;
  timeoutMs?: number;
  prefix: string;
  key: string;
  hashSlots: number;
  record: JsonRecord;
  wait?: boolean;
  recordsMax: number;
  concurrency: number;
  action: "ack" | "release" | "retry" | "dead_letter" | "discard" | "extend";
  delayMs?: number;
  leaseMs?: number;
  reason?: string;
  headers?: JsonHeader[];
  confirm?: boolean;
  valueBytes: number;
}

/** Arguments whose type depends on the command. */
export interface Overloaded {
  records: JsonRecord[];
  token: number;
}

export type Handlers = Record<string, (command: never) => unknown>;

/** Renames the keys of an object from snake case to camel case. */
export function camelCase<T extends object>(object: T): T {
  const rename = (name: string) => name.replace(/_(\w)/g, (_, letter: string) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(object).map(([name, value]) => [rename(name), value])) as T;
}

export function emit(message: object): void {
  const line = JSON.stringify(message, (_, value: unknown) => (typeof value === "bigint" ? Number(value) : value));
  process.stdout.write(`${line}\n`);
}

export function toStart(start: JsonStart): Start {
  if (typeof start === "string") return start;
  return "offset" in start ? BigInt(start.offset) : new Date(start.time_ms);
}

export function toOutgoing({ key, value, headers, ...others }: JsonRecord): OutgoingRecord {
  return { ...camelCase(others), key: toBytes(key), value: toBytes(value), headers: headers?.map(toHeader) };
}

export function toHeader({ name, type, value }: JsonHeader): Header {
  if (value === null) return { name, type, value };
  if (type === "bytes") return { name, type, value: Buffer.from(String(value), "base64") };
  if (type === "int64") return { name, type, value: BigInt(value) };
  if (type === "timestamp") return { name, type, value: new Date(Number(value)) };
  return { name, type, value } as Header;
}

export function fromRecord(record: ReceivedRecord): object {
  return {
    topic: record.topic,
    partition: record.partition,
    offset: record.offset,
    key: record.key?.toString("base64") ?? null,
    value: record.value?.toString("base64") ?? null,
    headers: record.headers.map(fromHeader),
    timestamp_ms: record.timestampMs,
    append_time_ms: record.appendTimeMs,
    subject: record.subject ?? "",
    priority: record.priority,
    dedup_id: record.dedupId ?? "",
    deliver_at_ms: record.deliverAtMs ?? 0,
    expires_at_ms: record.expiresAtMs ?? 0,
  };
}

export function fromError(error: unknown): object {
  if (error instanceof TypeError || error instanceof RangeError) return { class: "Argument", message: error.message };
  if (!(error instanceof QuorumqError)) throw error;
  return {
    class: error.constructor === QuorumqError ? "Error" : error.name.replace(/Error$/, ""),
    reason: error.reason,
    retriable: error.retriable,
    outcome_known: error.outcomeKnown,
    message: error.message,
    abort_reason: error instanceof TransactionAbortedError ? error.abortReason : undefined,
    retry_after_ms: error.retryAfterMs,
  };
}

export function toBytes(base64: Bytes | undefined): Buffer | null {
  return typeof base64 === "string" ? Buffer.from(base64, "base64") : null;
}

function fromHeader({ name, type, value }: Header): JsonHeader {
  if (value instanceof Uint8Array) return { name, type, value: Buffer.from(value).toString("base64") };
  if (value instanceof Date) return { name, type, value: value.getTime() };
  return { name, type, value: typeof value === "bigint" ? value.toString() : value };
}
