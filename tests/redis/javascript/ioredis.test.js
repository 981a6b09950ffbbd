// tests/redis/test_programs.py runs this file. It passes the addresses of three nodes in REDIS_NODES.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { env } from "node:process";
import { after, test } from "node:test";

import Redis from "ioredis";

const [a, b, c] = env.REDIS_NODES.split(",").map((address) => new Redis(`redis://${address}`));
after(() => Promise.all([a, b, c].map((client) => client.quit())));
const FIELDS = ["item", "tea"];

/** Returns the key of a new stream that has the group "workers". */
async function newStream() {
  const key = `js:${randomUUID()}`;
  await a.xgroup("CREATE", key, "workers", "$", "MKSTREAM");
  return key;
}

test("an entry that one node adds is in the range of another", async () => {
  const key = await newStream();
  const ids = [await a.xadd(key, "1-1", ...FIELDS), await b.xadd(key, "*", ...FIELDS)];
  assert.deepEqual(
    await c.xrange(key, "-", "+"),
    ids.map((id) => [id, FIELDS]),
  );
  await assert.rejects(c.xadd(key, "1-1", ...FIELDS), /equal or smaller than the target stream top item/);
});

test("a blocking read ends with its timeout or with an entry", async () => {
  const key = await newStream();
  assert.equal(await a.xread("BLOCK", 20, "STREAMS", key, "$"), null);
  const reading = a.xread("BLOCK", 0, "STREAMS", key, "0");
  const id = await b.xadd(key, "*", ...FIELDS);
  assert.deepEqual(await reading, [[key, [[id, FIELDS]]]]);
});

test("consumers read, claim and acknowledge", async () => {
  const key = await newStream();
  const id = await a.xadd(key, "*", ...FIELDS);
  const entries = [[id, FIELDS]];
  assert.deepEqual(await b.xreadgroup("GROUP", "workers", "ann", "STREAMS", key, ">"), [[key, entries]]);
  assert.deepEqual(await c.xclaim(key, "workers", "bob", 0, id), entries);
  assert.deepEqual(await a.xautoclaim(key, "workers", "cy", 0, "0"), ["0-0", entries, []]);
  assert.deepEqual(await b.xpending(key, "workers"), [1, id, id, [["cy", "1"]]]);
  assert.deepEqual([await c.xack(key, "workers", id), await a.xack(key, "workers", id)], [1, 0]);
});

test("a pipeline and a transaction return each command's reply", async () => {
  const key = await newStream();
  const pipeline = a.pipeline();
  for (let count = 0; count < 100; count++) pipeline.xadd(key, "*", ...FIELDS);
  assert.deepEqual((await pipeline.xlen(key).exec()).at(-1), [null, 100]);
  const [[, [[id]]]] = await b.xreadgroup("GROUP", "workers", "ann", "COUNT", 1, "STREAMS", key, ">");
  const [[, added], acknowledged] = await b
    .multi()
    .xadd(key, "*", ...FIELDS)
    .xack(key, "workers", id)
    .exec();
  assert.deepEqual(acknowledged, [null, 1]);
  assert.deepEqual(await c.xrevrange(key, "+", "-", "COUNT", 1), [[added, FIELDS]]);
});
