// Decodes the header in which a dead-letter exchange keeps a message's history.

import { toText } from "./bytes.js";

export const DEATHS_HEADER = "x-quorumq-deaths";

const REASONS = ["unspecified", "rejected", "expired", "maxlen", "delivery_limit"];

/** Holds the fields of a protobuf message. The console needs too few to load a library. */
class Message {
  /** @type {Map<number, (number | Uint8Array)[]>} */
  #fields = new Map();

  /** Throws a RangeError if the bytes are not a message.
   * @param {Uint8Array} bytes */
  constructor(bytes) {
    let at = 0;
    function varint() {
      for (let value = 0, scale = 1; at < bytes.length; scale *= 128) {
        const byte = bytes[at++];
        value += (byte & 127) * scale;
        if (byte < 128) return value;
      }
      throw new RangeError("a number is cut short");
    }
    while (at < bytes.length) {
      const [tag, value] = [varint(), varint()];
      const size = tag % 8 === 2 ? value : 0;
      if (![0, 2].includes(tag % 8) || !(at + size <= bytes.length)) {
        throw new RangeError("a field is malformed");
      }
      const values = this.#fields.get(tag >> 3) ?? [];
      values.push(tag % 8 ? bytes.subarray(at, at + size) : value);
      this.#fields.set(tag >> 3, values);
      at += size;
    }
  }

  /** @param {number} field */
  number(field) {
    const value = this.#fields.get(field)?.at(-1);
    return typeof value === "number" ? value : 0;
  }

  /** @param {number} field */
  text(field) {
    const value = this.#fields.get(field)?.at(-1);
    return value instanceof Uint8Array ? toText(value) : "";
  }

  /** @param {number} field */
  messages(field) {
    const values = this.#fields.get(field) ?? [];
    return values.filter((it) => it instanceof Uint8Array).map((it) => new Message(it));
  }
}

/** @param {Message} death */
const reasonOf = (death) => REASONS[death.number(2)] ?? REASONS[0];

/** Returns the latest failure of a DeathHistory (see queues.proto), or undefined for other bytes.
 * The topic is empty if the message was stored in none, or an earlier release wrote the history.
 * @param {Uint8Array | null} bytes */
export function latestDeath(bytes) {
  try {
    const history = new Message(bytes ?? new Uint8Array());
    const deaths = history.messages(1);
    if (!deaths.length) return undefined;
    const [origin = new Message(new Uint8Array())] = history.messages(3);
    return {
      reason: origin.text(7) || reasonOf(deaths[0]),
      queue: deaths[0].text(1),
      topic: origin.text(1),
      subscription: origin.text(2),
      partition: origin.number(3),
      offset: origin.number(4),
      attempts: origin.number(5),
      history: deaths.map((it) => `${reasonOf(it)} in ${it.text(1)} (${it.number(3)}×)`).reverse(),
    };
  } catch (error) {
    if (error instanceof RangeError) return undefined;
    throw error;
  }
}
