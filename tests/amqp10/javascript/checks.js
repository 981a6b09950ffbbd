// Runs rhea. See programs.py for the arguments.
import assert from "node:assert/strict";
import console from "node:console";
import { on, once } from "node:events";
import process from "node:process";
import rhea from "rhea";

const [mode, list, name] = process.argv.slice(2);
const nodes = list.split(",").map((node) => node.split(":"));
let attempts = 0;
const connection = rhea.connect({
  connection_details() {
    const [host, port] = nodes[attempts++ % nodes.length];
    return { host, port };
  },
});
const address = `/queue/${name}`;
const sender = connection.open_sender(address);

async function send(link, message) {
  if (!link.sendable()) await once(link, "sendable");
  link.send(message);
  await once(link, "accepted");
}

async function failover() {
  for (let n = 0; n < 20; n++) await send(sender, { body: `${n}` });
  const reattached = once(sender, "sender_open");
  console.log("ready");
  await once(process.stdin, "data");
  await reattached;
  for (let n = 20; n < 40; n++) await send(sender, { body: `${n}` });
  const seen = new Set();
  for await (const [{ message }] of on(connection.open_receiver(address), "message")) {
    console.log(message.body);
    if (seen.add(message.body).size === 40) break;
  }
}

async function checks() {
  const replies = connection.open_receiver({ source: { dynamic: true } });
  await once(replies, "receiver_open");
  const body = { list: [1, 2.5, null], text: "é".repeat(200_000) };
  await send(sender, { body, reply_to: replies.source.address });
  const receiver = connection.open_receiver({ source: address, autoaccept: false });
  const [first] = await once(receiver, "message");
  assert.deepEqual(first.message.body, body);
  console.log("bodies");

  first.delivery.modified({ delivery_failed: true });
  const [{ message, delivery }] = await once(receiver, "message");
  assert.equal(message.delivery_count, 1);
  delivery.accept();
  console.log("outcomes");

  const reply = once(replies, "message");
  await send(connection.open_sender({ target: {} }), { to: message.reply_to, body: "pong" });
  assert.equal((await reply)[0].message.body, "pong");
  console.log("requests");
}

await (mode === "failover" ? failover() : checks());
connection.close();
await once(connection, "connection_close");
