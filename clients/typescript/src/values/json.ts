// JSON.stringify turns NaN into null and a Map into {}, and JSON.parse rounds large integers. A replacer or a reviver
// can prevent that, but makes them several times slower. This codec inspects each value instead, and uses those
// callbacks only for one that contains a bigint.

import { isUtf8 } from "node:buffer";
import type { Codec } from "./codec.js";

/** The parts of JSON that Node.js has and TypeScript's library lacks. */
interface ExactJson {
  rawJSON(text: string): object;
  parse(text: string, reviver: (key: string, value: unknown, context: { source: string }) => unknown): unknown;
}

const exactJson = JSON as unknown as ExactJson;
const BYTE_ORDER_MARK = "\ufeff";
const DEPTH_MAX = 1000;

/**
 * The default codec. It writes a bigint as a JSON number, and reads integers beyond `Number.MAX_SAFE_INTEGER` as
 * bigints. It refuses a value that `JSON.stringify` would change or drop, except for properties that are undefined.
 */
export const jsonCodec: Codec = {
  encode(value) {
    const hasBigint = checkWritable(value, "the value", 0);
    return hasBigint ? JSON.stringify(value, writeBigint) : JSON.stringify(value);
  },
  decode(body) {
    const text = textOf(body);
    const document = text.startsWith(BYTE_ORDER_MARK) ? text.slice(1) : text;
    const value: unknown = JSON.parse(document);
    return hasLargeNumber(value) ? exactJson.parse(document, readLargeNumber) : value;
  },
};

/** @internal Returns the text of a body, or throws if it is not UTF-8. */
export function textOf(body: Buffer): string {
  if (!isUtf8(body)) throw new TypeError("the body is not UTF-8");
  return body.toString();
}

/** Throws unless JSON can carry the value, and returns whether it contains a bigint. */
function checkWritable(value: unknown, name: string | number, depth: number): boolean {
  switch (typeof value) {
    case "string":
    case "boolean":
      return false;
    case "bigint":
      return true;
    case "number":
      if (!Number.isFinite(value)) throw unwritable(name, String(value));
      return false;
    case "object":
      return value !== null && checkObject(value, name, depth + 1);
    default:
      throw unwritable(name, value === undefined ? "undefined" : `a ${typeof value}`);
  }
}

function checkObject(object: object, name: string | number, depth: number): boolean {
  if (depth > DEPTH_MAX) throw unwritable(name, "circular or nested too deeply");
  // A Buffer has a toJSON method too, but nothing reads its result as bytes.
  if (ArrayBuffer.isView(object)) throw unwritable(name, "binary; convert it to base64");
  if (object instanceof Date && Number.isNaN(object.getTime())) throw unwritable(name, "an invalid Date");
  if ("toJSON" in object && typeof object.toJSON === "function") {
    const replacement = (object as { toJSON(key: string): unknown }).toJSON(String(name));
    if (replacement !== object) return checkWritable(replacement, name, depth);
  }
  let hasBigint = false;
  if (Array.isArray(object)) {
    for (let index = 0; index < object.length; index++) {
      if (checkWritable(object[index], index, depth)) hasBigint = true;
    }
    return hasBigint;
  }
  const tag = Object.prototype.toString.call(object);
  if (tag !== "[object Object]") throw unwritable(name, `of type ${tag.slice("[object ".length, -1)}`);
  for (const key of Object.keys(object)) {
    const property = (object as Record<string, unknown>)[key];
    if (property !== undefined && checkWritable(property, key, depth)) hasBigint = true;
  }
  return hasBigint;
}

function unwritable(name: string | number, what: string): TypeError {
  return new TypeError(`JSON cannot carry ${typeof name === "number" ? `element ${name}` : name}, which is ${what}`);
}

function writeBigint(_key: string, value: unknown): unknown {
  return typeof value === "bigint" ? exactJson.rawJSON(value.toString()) : value;
}

function isLarge(value: unknown): value is number {
  return typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
}

function hasLargeNumber(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return isLarge(value);
  if (Array.isArray(value)) return value.some(hasLargeNumber);
  for (const key in value) if (hasLargeNumber((value as Record<string, unknown>)[key])) return true;
  return false;
}

function readLargeNumber(_key: string, value: unknown, { source }: { source: string }): unknown {
  if (!isLarge(value)) return value;
  if (/^-?\d+$/.test(source)) return BigInt(source);
  if (!Number.isFinite(value)) throw new RangeError(`the number ${source} is out of range`);
  return value;
}
