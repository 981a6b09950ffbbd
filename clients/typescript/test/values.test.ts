import assert from "node:assert/strict";
import { test } from "node:test";
import { fromBinary } from "@bufbuild/protobuf";
import { DurationSchema } from "@bufbuild/protobuf/wkt";
import { z } from "zod";
import { InvalidBodyError } from "../src/errors.js";
import { type OutgoingRecord, snapshot, toMessage } from "../src/records/outgoing.js";
import type { Codec } from "../src/values/codec.js";
import { type BodyType, decoderFor } from "../src/values/decoding.js";
import { jsonCodec } from "../src/values/json.js";

async function decode(body: string | null, type?: BodyType): Promise<unknown> {
  return await decoderFor(type, jsonCodec)(body === null ? null : Buffer.from(body));
}

function bodyOf(value: unknown): string {
  return Buffer.from(toMessage({ value }, jsonCodec).value ?? []).toString();
}

test("integers of any size arrive exactly, and only large ones as bigints", async () => {
  const value = { ids: [2n ** 63n - 1n, -(2n ** 53n)], safe: 2 ** 53 - 1, real: 1e300, text: "9007199254740993" };
  assert.match(bodyOf(value), /^{"ids":\[9223372036854775807,-9007199254740992\],/);
  assert.deepEqual(await decode(bodyOf(value)), value);
  assert.equal(await decode(bodyOf(10n ** 400n)), 10n ** 400n);
  await assert.rejects(decode('{"real": 1e400}'), /1e400 is out of range/);
  await assert.rejects(decode("9007199254740993", z.int()), InvalidBodyError);
});

test("a value that JSON would change is refused", () => {
  const circular: unknown[] = [];
  circular.push(circular);
  const parts = [NaN, -Infinity, new Map(), new Set(), new Date(NaN), /x/, new Error("x"), Promise.resolve(), Symbol()];
  const more = [
    () => 1,
    [undefined],
    new Array(1),
    new ArrayBuffer(1),
    new Int16Array(1),
    { toJSON: () => NaN },
    circular,
  ];
  for (const part of [...parts, ...more]) {
    for (const value of [part, { lines: [{ part }] }])
      assert.throws(() => bodyOf(value), /^TypeError: JSON cannot carry/);
  }
  assert.throws(() => bodyOf({ photo: Buffer.alloc(1) }), /photo, which is binary/);
});

test("instances, toJSON and undefined properties are written as usual", () => {
  class Line {
    count = 2;
    note: string | undefined;
  }
  const value = { line: new Line(), at: new Date(0), id: { toJSON: () => 5n }, none: null };
  assert.equal(bodyOf(value), '{"line":{"count":2},"at":"1970-01-01T00:00:00.000Z","id":5,"none":null}');
});

test("a schema accepts the values of its own type", async () => {
  const Payment = z.object({ ids: z.array(z.int64().nullable()), at: z.date(), day: z.string(), rate: z.number() });
  const payment = { ids: [1n, null, 2n ** 60n], at: new Date(), day: "2027-01-10T00:00:00Z", rate: 1e20 };
  const cases: [z.ZodType, unknown][] = [
    [Payment, payment],
    [z.date(), new Date()],
    [z.bigint(), 5n],
    [z.enum(["red", "green"]), "red"],
    ...["plain", "", "12", "null", '"quoted"', "{}"].map((text): [z.ZodType, string] => [z.string(), text]),
  ];
  for (const [schema, value] of cases) assert.deepEqual(await decode(bodyOf(value), schema), value);
});

test("an invalid body is described by its original issues", async () => {
  const Order = z.object({ id: z.string(), lines: z.array(z.object({ count: z.int().max(5) })) });
  const message = /^id: .*received number; lines\.0\.count: Too big/;
  await assert.rejects(decode('{"id": 1, "lines": [{"count": 7}]}', Order), { reason: "INVALID_BODY", message });
  await assert.rejects(decode("{", Order), { reason: "INVALID_BODY", message: /^body: .*JSON/ });
  await assert.rejects(decode('{"at": "2027-02-30T00:00:00Z"}', z.object({ at: z.date() })), InvalidBodyError);
});

test("a valid bigint or date is not blamed for another field", async () => {
  const Invoice = z.object({ cents: z.bigint(), at: z.date(), lines: z.array(z.string()) });
  await assert.rejects(decode('{"cents": 5, "at": "2027-01-10T00:00:00Z"}', Invoice), (error: Error) => {
    assert.match(error.message, /lines: /);
    assert.doesNotMatch(error.message, /cents|at: /);
    return true;
  });
});

test("a null value is valid only for a type that can be null", async () => {
  for (const type of ["bytes", "text", z.object({})] as const)
    await assert.rejects(decode(null, type), InvalidBodyError);
  for (const type of [undefined, z.object({}).nullable()]) assert.equal(await decode(null, type), null);
});

test("a schema may be asynchronous, and its own failure does not make a body invalid", async () => {
  const isPositive = (count: number) => Promise.resolve(count > 0);
  assert.equal(await decode("1", z.int().refine(isPositive)), 1);
  await assert.rejects(decode("0", z.int().refine(isPositive)), InvalidBodyError);
  const broken = { "~standard": { version: 1, validate: () => Promise.reject(new Error("the database is down")) } };
  await assert.rejects(decode("1", broken), /^Error: the database is down/);
});

test("a type that only another codec knows needs that codec", () => {
  for (const type of [DurationSchema, "json", String, null])
    assert.throws(() => decoderFor(type, jsonCodec), TypeError);
  const codec: Codec = {
    encode: () => "",
    decode: (body, type) => fromBinary(type as typeof DurationSchema, body).seconds,
  };
  assert.equal(decoderFor(DurationSchema, codec)(Buffer.of(8, 90)), 90n);
  assert.throws(() => decoderFor(DurationSchema, codec)(Buffer.of(8)), InvalidBodyError);
});

test("a payload in place of a record is refused, even if it has a field named value", () => {
  for (const payload of [{ id: "a" }, { value: 5, currency: "EUR" }, []]) {
    assert.throws(() => snapshot(payload as OutgoingRecord, jsonCodec), TypeError);
  }
});
