import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { inspect } from "node:util";
import { consumerSettings } from "../src/consumer/settings.js";
import { failure } from "../src/failures.js";
import { producerSettings } from "../src/producer/settings.js";
import { CredentialWait } from "../src/transport/credential-wait.js";
import { Credentials } from "../src/transport/credentials.js";
import { isLoopback, resolveSecurity, resolveServers } from "../src/transport/settings.js";

test("servers come from the options, then the environment", () => {
  const environment = { QUORUMQ_SERVERS: "a:1, [::1]:2" };
  assert.deepEqual(resolveServers(undefined, environment), ["a:1", "[::1]:2"]);
  assert.deepEqual(resolveServers(["b:3"], environment), ["b:3"]);
  for (const servers of ["", "a", "http://a:1", "a:70000"]) assert.throws(() => resolveServers(servers, {}), TypeError);
});

test("loopback addresses are recognised", () => {
  for (const host of ["localhost", "a.localhost", "127.1.2.3", "[::1]", "[::ffff:127.0.0.1]"])
    assert.ok(isLoopback(`${host}:1`), host);
  for (const host of ["localhost.example", "notlocalhost", "192.0.2.1", "[::2]"])
    assert.ok(!isLoopback(`${host}:1`), host);
});

test("explicit options hide the variables that contradict them", () => {
  const environment = { QUORUMQ_USER: "ann", QUORUMQ_PASSWORD: "secret", QUORUMQ_SERVER_NAME: "broker" };
  assert.deepEqual(resolveSecurity({ token: "t" }, environment), { token: "t", serverName: "broker", tls: true });
  assert.deepEqual(resolveSecurity({ tls: false }, environment), { user: "ann", password: "secret", tls: false });
  assert.throws(() => resolveSecurity({ user: "bob" }, environment), /needs password/);
});

test("contradictory options are rejected", () => {
  const invalid = [{ token: "t", tokenFile: "f" }, { tls: false, caFile: "f" }, { certFile: "f" }, { token: "" }];
  for (const options of invalid) assert.throws(() => resolveSecurity(options, {}), TypeError);
  assert.throws(() => producerSettings({ inFlightMax: 65 }), RangeError);
  assert.throws(() => producerSettings({ batchBytesMax: 2000, bufferBytesMax: 1000 }), RangeError);
  assert.throws(() => consumerSettings({ leaseMs: 999 }), RangeError);
});

test("credentials stay out of inspection and off plaintext networks", () => {
  const credentials = new Credentials({ token: "s3cret" }, console);
  assert.equal(credentials.header(), "Bearer s3cret");
  assert.doesNotMatch(inspect(credentials, { depth: null, showHidden: true }), /s3cret/);
  assert.match(credentials.exposure("broker.example:9400") ?? "", /without TLS/);
  assert.equal(credentials.exposure("localhost:9400"), undefined);
});

test("a password file has one line of UTF-8 without surrounding space", (t) => {
  const folder = mkdtempSync(join(tmpdir(), "quorumq-"));
  t.after(() => rmSync(folder, { recursive: true }));
  const options = { user: "ann", passwordFile: join(folder, "password") };
  writeFileSync(options.passwordFile, "\ufeff\n secret\u00a0\t\r\n");
  assert.equal(new Credentials(options, console).header(), "Basic YW5uOnNlY3JldA==");
  for (const text of [" \n", "a\nb"]) {
    writeFileSync(options.passwordFile, text);
    assert.throws(() => new Credentials(options, console), TypeError);
  }
  for (const bytes of ["\xff\xfea\0", "a\0b\0", "caf\xe9"]) {
    writeFileSync(options.passwordFile, bytes, "latin1");
    assert.throws(() => new Credentials(options, console), /password is not UTF-8 text; save it as UTF-8/);
  }
});

test("a token function that always changes gets a limited number of retries", () => {
  let count = 0;
  const credentials = new Credentials({ token: () => `token-${count++}` }, console);
  const reject = () =>
    credentials.rejected("node:1", failure("UNAUTHENTICATED", "no"), credentials.header(), undefined).retriable;
  assert.deepEqual([reject(), reject(), reject()], [true, true, false]);
});

test("a client waits ten minutes for its credentials, but not at its first connection", () => {
  const wait = new CredentialWait("file", { warn: () => undefined });
  const waitsAt = (ms: number) => wait.rejected("node:1", "old", failure("UNAUTHENTICATED", "no"), ms).retriable;
  assert.equal(waitsAt(0), false);
  wait.accepted();
  assert.deepEqual([0, 599_000, 600_000].map(waitsAt), [true, true, false]);
});
