import assert from "node:assert/strict";
import { test } from "node:test";
import { Readiness } from "../src/consumer/readiness.js";
import type { QuorumqError } from "../src/errors.js";
import { failure } from "../src/failures.js";
import { TICK_MS } from "../src/transport/feed.js";

const UNREACHABLE = failure("UNREACHABLE", "no node");

function pass(readiness: Readiness, ms: number, problem?: QuorumqError): QuorumqError | undefined {
  for (let passed = 0; passed < ms; passed += TICK_MS) readiness.tick(problem);
  return readiness.error;
}

test("short problems do not add up", () => {
  const readiness = new Readiness();
  for (let round = 0; round < 3; round++) {
    assert.equal(pass(readiness, 4000, UNREACHABLE), undefined);
    pass(readiness, 2000);
  }
});

test("a lasting problem is reported until a stream has worked for a while", () => {
  const readiness = new Readiness();
  assert.equal(pass(readiness, 5000, UNREACHABLE), UNREACHABLE);
  assert.equal(pass(readiness, TICK_MS), UNREACHABLE);
  assert.equal(pass(readiness, 1000), undefined);
});
