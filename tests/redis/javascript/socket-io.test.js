// tests/redis/test_programs.py runs this file. It passes the addresses of three nodes in REDIS_NODES.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { env } from "node:process";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { createAdapter } from "@socket.io/redis-streams-adapter";
import Redis from "ioredis";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";

/** Starts a Socket.IO server that uses one node, and connects a browser to it. */
async function startServer(context, address, options) {
  const [redis, http] = [new Redis(`redis://${address}`), createServer()];
  const io = new Server(http, { adapter: createAdapter(redis, options) });
  await once(http.listen(0, "127.0.0.1"), "listening");
  const browser = connect(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  context.after(async () => {
    browser.disconnect();
    await io.close();
    await redis.quit();
  });
  await once(browser, "connect");
  return { io, browser };
}

for (const useShardedPubSub of [false, true]) {
  test(`servers broadcast and ask each other, ${useShardedPubSub ? "with" : "without"} sharding`, async (context) => {
    const name = `io:${randomUUID()}`;
    const options = { streamName: name, channelPrefix: name, useShardedPubSub, blockTimeInMs: 200 };
    const addresses = env.REDIS_NODES.split(",");
    const [a, b, c] = await Promise.all(addresses.map((address) => startServer(context, address, options)));
    while ((await a.io.of("/").adapter.serverCount()) < 3) await setTimeout(10);

    const sockets = await a.io.fetchSockets();
    assert.deepEqual(sockets.map(({ id }) => id).sort(), [a, b, c].map(({ browser }) => browser.id).sort());
    b.io.on("ask", (reply) => reply("b"));
    c.io.on("ask", (reply) => reply("c"));
    assert.deepEqual((await a.io.serverSideEmitWithAck("ask")).sort(), ["b", "c"]);

    // The adapter reads from the stream's end, and does not report when it has begun.
    let news;
    c.browser.on("news", (text) => (news = text));
    while (!news) {
      a.io.emit("news", "tea");
      await setTimeout(50);
    }
    assert.equal(news, "tea");
  });
}
