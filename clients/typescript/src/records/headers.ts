import { isUtf8 } from "node:buffer";
import { type Header as HeaderMessage, HeaderType } from "../gen/quorumq/v1/records_pb.js";
import { text } from "../options.js";
import { asBuffer } from "./bytes.js";

interface HeaderValues {
  bytes: Uint8Array;
  string: string;
  int64: bigint;
  double: number;
  bool: boolean;
  timestamp: Date;
}

/** The value of a header. Its JavaScript type determines the header's type; a `number` is a double. */
export type HeaderValue = HeaderValues[keyof HeaderValues] | null;

/** A header with its type. A received value that does not fit its declared type has the type `bytes`. */
export type Header = {
  [Type in keyof HeaderValues]: {
    readonly name: string;
    readonly type: Type;
    readonly value: HeaderValues[Type] | null;
  };
}[keyof HeaderValues];

/** Headers to send: an object, or an iterable of pairs or typed headers, in which names may repeat. */
export type HeadersInit = Readonly<Record<string, HeaderValue>> | Iterable<Header | readonly [string, HeaderValue]>;

type WireHeader = Pick<HeaderMessage, "name" | "type" | "value">;

const WIRE_TYPES: Record<Header["type"], HeaderType> = {
  bytes: HeaderType.BYTES,
  string: HeaderType.STRING,
  int64: HeaderType.INT64,
  double: HeaderType.DOUBLE,
  bool: HeaderType.BOOL,
  timestamp: HeaderType.TIMESTAMP_MS,
};

/** @internal */
export type HeaderEntry = Header | readonly [string, HeaderValue];

/** @internal The limit for one record. */
export const HEADERS_MAX = 1000;

/** @internal Returns the headers as a list, which can be read more than once. */
export function headerEntries(headers: HeadersInit = []): HeaderEntry[] {
  return Symbol.iterator in headers ? [...headers] : Object.entries(headers);
}

/** @internal Returns the parts of a header in either form. */
export function nameAndValue(entry: HeaderEntry): { name: string; value: HeaderValue; type?: Header["type"] } {
  return "name" in entry ? entry : { name: entry[0], value: entry[1] };
}

/** @internal Validates headers and converts them to their protocol form. */
export function encodeHeaders(headers: HeadersInit, countMax: number): WireHeader[] {
  const entries = headerEntries(headers);
  if (entries.length > countMax) throw new RangeError(`at most ${countMax} headers are allowed, not ${entries.length}`);
  return entries.map((entry) => {
    const { name, value, type } = nameAndValue(entry);
    if (text("a header name", name, 1, 200).startsWith("quorumq-")) {
      throw new RangeError(`the header name ${name} is reserved for the broker`);
    }
    if (type && !Object.hasOwn(WIRE_TYPES, type)) throw new TypeError(`header ${name} has the unknown type ${type}`);
    if (value === null) return { name, type: WIRE_TYPES[type ?? "bytes"] };
    const [actualType, bytes] = encodeValue(name, value);
    if (type && type !== actualType) throw new TypeError(`header ${name} must be of type ${type}, not ${actualType}`);
    return { name, type: WIRE_TYPES[actualType], value: bytes };
  });
}

function encodeValue(name: string, value: unknown): [Header["type"], Uint8Array] {
  if (typeof value === "string") return ["string", Buffer.from(value)];
  if (typeof value === "boolean") return ["bool", Uint8Array.of(Number(value))];
  if (value instanceof Uint8Array) return ["bytes", Buffer.from(value)];
  const bytes = Buffer.allocUnsafe(8);
  if (typeof value === "number") {
    bytes.writeDoubleBE(value);
    return ["double", bytes];
  }
  if (typeof value === "bigint" || value instanceof Date) {
    // These throw a RangeError for an invalid date and for a number that needs more than 64 bits.
    bytes.writeBigInt64BE(BigInt(value.valueOf()));
    return [value instanceof Date ? "timestamp" : "int64", bytes];
  }
  throw new TypeError(`header ${name} must be a string, Uint8Array, bigint, number, boolean, Date or null`);
}

/** @internal Converts a header from its protocol form. */
export function decodeHeader({ name, type: wireType, value }: WireHeader): Header {
  const type = (Object.keys(WIRE_TYPES) as Header["type"][]).find((type) => WIRE_TYPES[type] === wireType) ?? "bytes";
  if (value === undefined) return { name, type, value: null };
  const bytes = asBuffer(value);
  if (type === "string" && isUtf8(bytes)) return { name, type, value: bytes.toString() };
  if (type === "bool" && bytes.length === 1) return { name, type, value: bytes[0] !== 0 };
  if (type === "int64" && bytes.length === 8) return { name, type, value: bytes.readBigInt64BE() };
  if (type === "double" && bytes.length === 8) return { name, type, value: bytes.readDoubleBE() };
  if (type === "timestamp" && bytes.length === 8) {
    const date = new Date(Number(bytes.readBigInt64BE()));
    if (!Number.isNaN(date.getTime())) return { name, type, value: date };
  }
  return { name, type: "bytes", value: bytes };
}
