// Turns the bodies of JMS map and stream messages, which are stored as clients sent them, into JSON.

import { toText } from "./bytes.js";

const JMS_PROTOCOL = 5;
const ADAPTER_DATA_FIELD = 8; // of JmsRecordDetails
const COMPRESSED = 122;
/** @type {Record<number, string>} */
const TYPES = { 3: "MapMessage", 4: "StreamMessage", 5: "ObjectMessage" };
const BODY_BYTES_MAX = 256 << 10;
const NESTING_MAX = 16;

/** Reads Java's big-endian values. It throws RangeError at the end of the bytes. */
class Reader {
  at = 0;

  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.bytes = bytes;
  }

  get hasMore() {
    return this.at < this.bytes.length;
  }

  /** @param {number} count */
  take(count) {
    if (count < 0 || this.at + count > this.bytes.length) throw new RangeError("too short");
    this.at += count;
    return this.bytes.subarray(this.at - count, this.at);
  }

  /** @param {number} count */
  view(count) {
    const { buffer, byteOffset } = this.take(count);
    return new DataView(buffer, byteOffset, count);
  }

  int() {
    return this.view(4).getInt32(0);
  }

  varint() {
    let value = 0;
    for (let scale = 1; ; scale *= 128) {
      const [byte] = this.take(1);
      value += (byte & 127) * scale;
      if (byte < 128) return value;
    }
  }

  text(length = this.view(2).getUint16(0)) {
    return JSON.stringify(javaText(this.take(length)));
  }

  /** Returns a typed value as JSON. Parsing it would round a long.
   * @returns {string} */
  value(depth = 0, tag = this.take(1)[0]) {
    if (depth > NESTING_MAX) throw new RangeError("too deep");
    if (tag === 0) return "null";
    if (tag === 1) return String(this.take(1)[0] !== 0);
    if (tag === 2) return String(this.view(1).getInt8(0));
    if (tag === 3) return JSON.stringify(String.fromCharCode(this.view(2).getUint16(0)));
    if (tag === 4) return String(this.view(2).getInt16(0));
    if (tag === 5) return String(this.int());
    if (tag === 6) return String(this.view(8).getBigInt64(0));
    if (tag === 7) return numberJson(this.view(8).getFloat64(0));
    if (tag === 8) return numberJson(shortestFloat(this.view(4).getFloat32(0)));
    if (tag === 9) return this.text();
    if (tag === 13) return this.text(this.int());
    if (tag === 10) {
      const digits = Array.from(this.take(this.int()), (it) => it.toString(16).padStart(2, "0"));
      return `"0x${digits.join("")}"`;
    }
    if (tag !== 11 && tag !== 12) throw new RangeError("unknown type");
    const items = [];
    for (let left = this.int(); left > 0; left--) {
      items.push((tag === 11 ? `${this.text()}: ` : "") + this.value(depth + 1));
    }
    return tag === 11 ? `{${items.join(", ")}}` : `[${items.join(", ")}]`;
  }
}

/** @param {number} value */
function numberJson(value) {
  return Number.isFinite(value) ? String(value) : `"${value}"`;
}

/** Returns 0.1 for the float that is 0.10000000149011612 as a double.
 * @param {number} value */
function shortestFloat(value) {
  const rounded = [6, 7, 8].map((digits) => Number(value.toPrecision(digits)));
  return rounded.find((it) => Math.fround(it) === value) ?? value;
}

/** Decodes UTF-8 in which Java may have written U+0000 and surrogates in its own way.
 * @param {Uint8Array} bytes */
function javaText(bytes) {
  let [text, start] = ["", 0];
  for (let at = 0; at < bytes.length; at++) {
    const isNul = bytes[at] === 0xc0 && bytes[at + 1] === 0x80;
    if (!isNul && !(bytes[at] === 0xed && bytes[at + 1] >= 0xa0)) continue;
    const unit = isNul ? 0 : 0xd000 | ((bytes[at + 1] & 63) << 6) | (bytes[at + 2] & 63);
    text += toText(bytes.subarray(start, at)) + String.fromCharCode(unit);
    start = at + (isNul ? 2 : 3);
  }
  return text + toText(bytes.subarray(start));
}

/** Returns the part of a record's protocol data that begins with the type of its JMS body.
 * @param {Uint8Array} protocolData */
function adapterData(protocolData) {
  const reader = new Reader(protocolData.subarray(1));
  while (protocolData[0] === JMS_PROTOCOL && reader.hasMore) {
    const [key, number] = [reader.varint(), reader.varint()];
    const bytes = key % 8 === 2 ? reader.take(number) : undefined;
    if (key >> 3 === ADAPTER_DATA_FIELD) return bytes;
  }
  return undefined;
}

/** Stops at the limit, because a small body can expand to gigabytes.
 * @param {Uint8Array} bytes */
async function inflated(bytes) {
  const stream = new Blob([bytes.slice()]).stream().pipeThrough(new DecompressionStream("deflate"));
  const [reader, output] = [stream.getReader(), new Uint8Array(BODY_BYTES_MAX)];
  for (let size = 0; ;) {
    const { done, value } = await reader.read();
    if (done) return output.subarray(0, size);
    if (size + value.length > BODY_BYTES_MAX) await reader.cancel();
    output.set(value, size); // This throws RangeError beyond the limit.
    size += value.length;
  }
}

/** Describes a map, stream or object message. `json` is absent if the body cannot be read.
 * @param {Uint8Array} protocolData
 * @param {Uint8Array | null} value
 * @returns {Promise<{type: string, json?: string} | undefined>} */
export async function jmsBody(protocolData, value) {
  let type = "";
  try {
    const data = adapterData(protocolData) ?? new Uint8Array();
    type = TYPES[data[0]];
    if (!type) return undefined;
    if (!value || value.length > BODY_BYTES_MAX || type === "ObjectMessage") return { type };
    // A JSON array with its length follows the type, and then the mark of compression.
    const isCompressed =
      data.length > 1 && data[5 + new Reader(data.subarray(1)).int()] === COMPRESSED;
    const reader = new Reader(isCompressed ? await inflated(value) : value);
    if (type === "MapMessage") return { type, json: reader.value(0, 11) };
    const items = [];
    while (reader.hasMore) items.push(reader.value());
    return { type, json: `[${items.join(", ")}]` };
  } catch {
    return type ? { type } : undefined; // Any producer can write these bytes.
  }
}
