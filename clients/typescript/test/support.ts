import { create, type MessageInitShape } from "@bufbuild/protobuf";
import type { LedgerHost } from "../src/consumer/ledger.js";
import type { HeldRecord } from "../src/consumer/record.js";
import { OpaqueDeliverySchema } from "../src/gen/quorumq/v1/columns_pb.js";
import { Batch } from "../src/producer/batch.js";
import { type OutgoingRecord, PreparedRecord } from "../src/records/outgoing.js";

export function batchOf(records: OutgoingRecord[], createdAt = 0): Batch {
  const batch = new Batch({ usedBytes: 0, onSettled: () => undefined }, 0, createdAt);
  for (const record of records) batch.append(new PreparedRecord(record), Infinity, Infinity);
  return batch;
}

export function numbered(count: number): OutgoingRecord[] {
  return Array.from({ length: count }, (_, number) => ({ value: String(number) }));
}

export function deliveryOf(records: OutgoingRecord[], fields: MessageInitShape<typeof OpaqueDeliverySchema> = {}) {
  const delivery = create(OpaqueDeliverySchema, fields);
  delivery.batch = Buffer.concat(batchOf(records).serialize(false));
  delivery.nextOffset = delivery.baseOffset + BigInt(records.length);
  return delivery;
}

/** Collects what a ledger reports. */
export class RecordingHost implements LedgerHost {
  readonly topic = "jobs";
  readonly offered: HeldRecord[] = [];
  lostLeases = 0;
  onOffer = (): void => undefined;

  record(index: number) {
    const held = this.offered.at(index);
    if (!held) throw new RangeError(`record ${index} was not offered`);
    return held.view();
  }

  offer(record: HeldRecord): void {
    this.offered.push(record);
    this.onOffer();
  }

  leasesLost(count: number): void {
    this.lostLeases += count;
  }

  identity = () => ({ topic: this.topic, subscription: "workers" });
  fail = (): void => undefined;
  settled = (): void => undefined;
  schedule = (): void => undefined;
}
