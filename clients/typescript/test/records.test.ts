import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { fromBinary } from "@bufbuild/protobuf";
import { Codec, HeaderType, RecordBatchSchema } from "../src/gen/quorumq/v1/records_pb.js";
import { type Header, type OutgoingRecord, partitionForKey } from "../src/index.js";
import { decodeHeader } from "../src/records/headers.js";
import { decodeDelivery } from "../src/records/incoming.js";
import { PreparedRecord } from "../src/records/outgoing.js";
import { compress, decompress } from "../src/records/zstd.js";
import { kafkaPartition } from "../src/transport/route.js";
import { batchOf, deliveryOf } from "./support.js";

const roundTrip = (...records: OutgoingRecord[]) =>
  decodeDelivery("jobs", deliveryOf(records, { appendTimeMs: 1000n }));

test("keys map to the partitions of the shared test vectors", () => {
  const file = readFileSync(new URL("../../../../proto/quorumq/v1/partitioner.json", import.meta.url), "utf8");
  const { vectors, kafka_vectors } = JSON.parse(file) as {
    vectors: { key_hex: string; partitions: number; hash_slots: number; partition: number }[];
    kafka_vectors: { key_hex: string; partitions: number; partition: number }[];
  };
  for (const { key_hex, partitions, partition } of kafka_vectors) {
    assert.equal(kafkaPartition(Buffer.from(key_hex, "hex"), partitions), partition);
  }
  assert.ok(vectors.length > 100);
  for (const { key_hex, partitions, hash_slots, partition } of vectors) {
    const topic = { partitionCount: partitions, hashSlots: hash_slots };
    assert.equal(partitionForKey(Buffer.from(key_hex, "hex"), topic), partition);
  }
});

test("generated code reads hand-written records at every varint boundary", () => {
  const values = [0, 1, 125, 126, 127, 128, 16_380, 16_383, 16_384, 2 ** 21].map((size) => Buffer.alloc(size, 7));
  const records = values.map((value) => ({ value }));
  const { body } = fromBinary(RecordBatchSchema, Buffer.concat(batchOf(records).serialize(false)));
  assert.equal(body.case, "records");
  assert.deepEqual(
    body.value.records.map(({ value }) => value),
    values,
  );
  assert.deepEqual(
    roundTrip(...records).map(({ value }) => value),
    values,
  );
});

test("null differs from empty, and strings are UTF-8", () => {
  const records = roundTrip({}, { key: "", value: "" }, { key: "語", value: null, subject: "a" });
  const found = records.map(({ key, value }) => [key?.toString(), value?.toString()]);
  assert.deepEqual(found, [
    [undefined, undefined],
    ["", ""],
    ["語", undefined],
  ]);
});

test("headers keep their types, order and repeats", () => {
  const headers: Header[] = [
    { name: "a", type: "int64", value: -(2n ** 63n) },
    { name: "a", type: "string", value: "last" },
    { name: "b", type: "double", value: 1.5 },
    { name: "c", type: "bool", value: false },
    { name: "d", type: "timestamp", value: new Date(5) },
    { name: "e", type: "bytes", value: Buffer.from("text") },
    { name: "f", type: "int64", value: null },
  ];
  const [typed, inferred] = roundTrip({ headers }, { headers: { count: 3n, ratio: 3 } });
  assert.deepEqual(typed?.headers, headers);
  assert.deepEqual(
    ["a", "b", "e", "z"].map((name) => typed.headerText(name)),
    ["last", undefined, "text", undefined],
  );
  assert.deepEqual(
    inferred?.headers.map(({ type }) => type),
    ["int64", "double"],
  );
});

test("a header that does not fit its type is delivered as bytes", () => {
  assert.equal(decodeHeader({ name: "a", type: HeaderType.STRING, value: Uint8Array.of(0xff) }).type, "bytes");
  assert.equal(decodeHeader({ name: "a", type: HeaderType.TIMESTAMP_MS, value: Buffer.alloc(8, 0x7f) }).type, "bytes");
});

test("relative times are resolved against the append time", () => {
  const [record] = roundTrip({ delayMs: 5, ttlMs: 20 });
  assert.deepEqual([record?.timestampMs, record?.deliverAtMs, record?.expiresAtMs], [1000, 1005, 1020]);
});

test("invalid records are rejected before they reach a batch", () => {
  const invalid: [unknown, typeof Error][] = [
    ["text", TypeError],
    [{ key: 7 }, TypeError],
    [{ value: NaN }, TypeError],
    [{ priority: 10 }, RangeError],
    [{ priority: NaN }, RangeError],
    [{ ttlMs: 0 }, RangeError],
    [{ delayMs: 1, deliverAtMs: 1 }, TypeError],
    [{ dedupId: "" }, RangeError],
    [{ headers: { "quorumq-x": "" } }, RangeError],
    [{ body: "job" }, TypeError],
    [{ headers: { big: 2n ** 63n } }, RangeError],
    [{ headers: [{ name: "a", type: "bool", value: "yes" }] }, TypeError],
  ];
  for (const [record, error] of invalid) assert.throws(() => new PreparedRecord(record as OutgoingRecord), error);
});

test("only batches that shrink are compressed", () => {
  const serialize = (value: string) => Buffer.concat(batchOf([{ value }]).serialize(true));
  assert.equal(fromBinary(RecordBatchSchema, serialize("x")).codec, Codec.UNSPECIFIED);
  const batch = serialize("x".repeat(1000));
  assert.equal(fromBinary(RecordBatchSchema, batch).codec, Codec.ZSTD);
  assert.equal(decodeDelivery("jobs", { ...deliveryOf([]), batch })[0]?.value?.length, 1000);
});

test("decompression is bounded by the size that the batch declares", () => {
  for (const size of [1, 10, 300, 70_000]) {
    const frame = compress(Buffer.alloc(size));
    assert.equal(decompress(frame, size).length, size);
    assert.throws(() => decompress(frame, size - 1), /larger than|holds/);
    assert.throws(() => decompress(frame, size + 1), /holds/);
  }
  // This frame has no content size, and one run-length block of 1,000 bytes.
  const unsized = Buffer.from("28b52ffd0058431f0078", "hex");
  assert.equal(decompress(unsized, 1000).toString(), "x".repeat(1000));
  assert.throws(() => decompress(unsized, 999));
});

test("a zstd frame must be complete and have nothing after it", () => {
  const frame = compress(Buffer.alloc(300));
  assert.throws(() => decompress(frame.subarray(0, -1), 300));
  assert.throws(() => decompress(Buffer.concat([frame, Buffer.from("junk")]), 300));
});

test("a truncated batch is reported as corrupt", () => {
  const delivery = deliveryOf([{ value: "hello" }]);
  assert.throws(() => decodeDelivery("jobs", { ...delivery, batch: delivery.batch.subarray(0, -1) }), {
    reason: "CORRUPT",
  });
});
