// The objects that the suite has opened, by the names that it gave them.

import type { Client, ConsumedRecord, Consumer, Producer, Reader } from "@quorumq/client";

export class Registry<T> extends Map<string | number, T> {
  named(name: string | number): T {
    const object = this.get(name);
    if (object === undefined) throw new Error(`nothing is named ${name}`);
    return object;
  }
}

export const clients = new Registry<Client>();
export const producers = new Registry<Producer>();
export const readers = new Registry<Reader>();
export const consumers = new Registry<Consumer>();
export const records = new Registry<ConsumedRecord>();
