import assert from "node:assert/strict";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { connectionLost, failure } from "../src/failures.js";
import { TopicMetadataSchema } from "../src/gen/quorumq/v1/admin_pb.js";
import { Reason } from "../src/gen/quorumq/v1/errors_pb.js";
import { ProduceResponseSchema } from "../src/gen/quorumq/v1/messaging_pb.js";
import { Accumulator } from "../src/producer/accumulator.js";
import { PartitionQueue } from "../src/producer/partition-queue.js";
import { BatchReceipt, WatchedPromise } from "../src/producer/receipt.js";
import { type ProducerOptions, producerSettings } from "../src/producer/settings.js";
import { type OutgoingRecord, PreparedRecord } from "../src/records/outgoing.js";
import { Route } from "../src/transport/route.js";
import { batchOf, numbered } from "./support.js";

const IDENTITY = { producerId: 1n, epoch: 1 };
const LIMITS = { recordBytesMax: 1000, batchBytesMax: 1000 };
const MALFORMED = failure("MALFORMED_BATCH", "rejected");
const stored = (baseOffset: bigint) => create(ProduceResponseSchema, { baseOffset });
const gap = (expectedSequence: bigint) =>
  create(ProduceResponseSchema, { error: { reason: Reason.SEQUENCE_GAP, outcomeKnown: true, expectedSequence } });

/** Returns a queue with two batches of four records in flight. */
function sentPair() {
  const queue = new PartitionQueue(0, IDENTITY);
  queue.batches.push(batchOf(numbered(4)), batchOf(numbered(4)));
  return { queue, first: queue.send(), second: queue.send() };
}

function accumulator(options: ProducerOptions, partitionCount = 1) {
  const limits = { recordBytesMax: 1 << 20, batchBytesMax: 1 << 20 };
  const route = new Route("jobs", create(TopicMetadataSchema, { partitionCount, hashSlots: 64, ...limits }));
  const newQueue = (partition: number) => new PartitionQueue(partition, IDENTITY);
  const listener = { onOpened: () => undefined, onSettled: () => undefined };
  return new Accumulator(route, newQueue, producerSettings(options), listener);
}

test("after a failure, batches are sent again unchanged and in order once all attempts have ended", () => {
  const { queue, first, second } = sentPair();
  queue.failed(first, connectionLost("lost"));
  queue.recover(LIMITS);
  assert.equal(queue.canSend, false);
  queue.answered(second, gap(0n));
  queue.recover(LIMITS);
  assert.deepEqual([queue.send(), queue.send()], [first, second]);
  assert.deepEqual([first.sequence, second.sequence], [0, 4]);
});

test("a rejected batch fails alone, and the next one takes its sequence", () => {
  const { queue, first, second } = sentPair();
  queue.failed(first, MALFORMED);
  queue.answered(second, gap(0n));
  assert.equal(queue.recover(LIMITS), undefined);
  assert.equal(first.firstError()?.reason, "MALFORMED_BATCH");
  assert.equal(queue.send(), second);
  assert.equal(second.sequence, 0);
});

test("a rejection stops the producer if a later batch may be stored under its old sequence", () => {
  const { queue, first, second } = sentPair();
  queue.failed(first, MALFORMED);
  queue.failed(second, connectionLost("lost"));
  assert.deepEqual(queue.recover(LIMITS), { error: MALFORMED, isRenewable: false });
  queue.abort(MALFORMED);
  assert.deepEqual([first.firstError()?.outcomeKnown, second.firstError()?.outcomeKnown], [true, false]);
});

test("an expired producer sends nothing until it has a new identity", () => {
  const { queue, first, second } = sentPair();
  for (const batch of [first, second]) queue.failed(batch, failure("PRODUCER_EXPIRED", "forgotten"));
  assert.equal(queue.recover(LIMITS)?.isRenewable, true);
  queue.expire(1, "too late");
  queue.batches.push(batchOf(numbered(1), 2));
  queue.recover(LIMITS);
  assert.equal(queue.canSend, false);
  queue.renew({ producerId: 2n, epoch: 1 });
  assert.equal(queue.send().sequence, 0);
});

test("a failed batch counts as seen only when all its records were awaited", async () => {
  const batch = batchOf(numbered(2));
  const [first, second] = [new BatchReceipt(batch, 0).stored(), new BatchReceipt(batch, 1).stored()];
  batch.finish(MALFORMED);
  await assert.rejects(first, MALFORMED);
  assert.equal(batch.isObserved, false);
  await assert.rejects(second, MALFORMED);
  assert.equal(batch.isObserved, true);
});

test("a gap before the oldest batch stops the producer", () => {
  const { queue, first, second } = sentPair();
  queue.answered(first, gap(0n));
  queue.answered(second, gap(0n));
  assert.equal(queue.recover(LIMITS)?.error.reason, "SEQUENCE_GAP");
});

test("the records of a split batch get the offsets of their pieces", async () => {
  const { queue, first, second } = sentPair();
  queue.failed(first, failure("BATCH_TOO_LARGE", "too large"));
  queue.answered(second, gap(0n));
  queue.recover(LIMITS);
  const pieces = [queue.send(), queue.send()];
  assert.deepEqual(
    pieces.map(({ sequence }) => sequence),
    [0, 2],
  );
  pieces.forEach((piece, index) => queue.answered(piece, stored(BigInt(100 * index))));
  assert.equal((await new BatchReceipt(first, 3).stored()).offset, 101n);
});

test("a batch that times out in doubt keeps its sequence, and an unsent one is dropped", () => {
  const queue = new PartitionQueue(0, IDENTITY);
  const [doubtful, unsent] = [batchOf(numbered(1)), batchOf(numbered(1))];
  queue.batches.push(doubtful, unsent);
  queue.failed(queue.send(), connectionLost("cable cut"));
  queue.expire(1, "too late");
  assert.deepEqual([doubtful.firstError()?.outcomeKnown, unsent.firstError()?.outcomeKnown], [false, true]);
  assert.match(unsent.firstError()?.message ?? "", /cable cut/);
  assert.deepEqual(queue.batches, [doubtful]);
  assert.equal(doubtful.sequence, 0);
});

test("no batch is sent 64 or more after one that is unanswered", () => {
  const queue = new PartitionQueue(0, IDENTITY);
  queue.batches = Array.from({ length: 100 }, () => batchOf(numbered(1)));
  queue.send();
  let acknowledged = 0;
  for (; queue.canSend; acknowledged++) queue.answered(queue.send(), stored(0n));
  assert.equal(acknowledged, 63);
});

test("the buffer stays within its size for tiny records in many partitions", () => {
  const buffer = accumulator({ bufferBytesMax: 300_000 }, 64);
  let count = 0;
  while (buffer.add(new PreparedRecord({ value: "x", partition: count % 64 }))) count++;
  assert.ok(count > 20_000 && buffer.usedBytes <= 300_000, `${count} records take ${buffer.usedBytes} bytes`);
  for (const batch of buffer.unsettled) batch.finish(stored(0n));
  assert.equal(buffer.usedBytes, 0);
});

test("batches respect the limits on their record count", () => {
  const limits: [OutgoingRecord, number][] = [
    [{}, 100_000],
    [{ priority: 1 }, 50_000],
    [{ dedupId: "a" }, 1000],
  ];
  for (const [source, limit] of limits) {
    const [buffer, record] = [accumulator({}), new PreparedRecord(source)];
    for (let count = 0; count <= limit; count++) buffer.add(record);
    assert.deepEqual(
      [...buffer.unsettled].map(({ count }) => count),
      [limit, 1],
    );
  }
});

test("a watched promise knows whether it was awaited", async () => {
  const rejected = () => new WatchedPromise((_, reject) => reject(MALFORMED)).watch(() => undefined);
  const [awaited, ignored] = [rejected(), rejected()];
  await assert.rejects(async () => await awaited, MALFORMED);
  assert.deepEqual([awaited.isObserved, ignored.isObserved], [true, false]);
});
