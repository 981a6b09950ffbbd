// Takes orders over HTTP. It asks the pricing service what each one costs, and sends it on to be paid.

import { once } from "node:events";
import { createServer, type IncomingMessage } from "node:http";
import { json } from "node:stream/consumers";
import { connect, HandlerFailedError } from "@quorumq/client";
import { z } from "zod";

const BODY_BYTES_MAX = 10_000;
const TIMEOUT_MS = 10_000;

const Order = z.object({ id: z.string().min(1).max(50), item: z.string(), quantity: z.int().positive() });
const Price = z.object({ cents: z.int() });

type Answer = [status: number, body: object];

async function place({ id, item, quantity }: z.infer<typeof Order>): Promise<object> {
  const quote = { value: { item, quantity } };
  const { cents } = await client.request("quotes", quote, { replyTopic: "prices", type: Price, timeoutMs: TIMEOUT_MS });
  const order = { id, item, quantity, cents };
  // A caller repeats its order after a 503. The deduplication id keeps that from becoming a second one.
  await client.send("orders", { key: id, dedupId: id, value: order }, { timeoutMs: TIMEOUT_MS });
  return order;
}

async function postOrder(request: IncomingMessage): Promise<Answer> {
  const bytes = Number(request.headers["content-length"] ?? Infinity);
  if (bytes > BODY_BYTES_MAX) return [400, { error: `an order needs a Content-Length of at most ${BODY_BYTES_MAX}` }];
  const order = Order.safeParse(await json(request).catch(() => undefined));
  if (!order.success) return [400, { error: z.prettifyError(order.error) }];
  try {
    return [202, await place(order.data)];
  } catch (error) {
    return [error instanceof HandlerFailedError ? 400 : 503, { error: String(error) }];
  }
}

async function getReady(): Promise<Answer> {
  const { ready, error } = await client.status();
  return [ready ? 200 : 503, { ready, error: error?.reason }];
}

async function route(request: IncomingMessage): Promise<Answer> {
  if (request.method === "POST" && request.url === "/orders") return postOrder(request);
  if (request.method === "GET" && request.url === "/ready") return getReady();
  return [404, { error: "not found" }];
}

await using client = await connect();
for (const topic of ["quotes", "prices", "orders"]) await client.admin.declareTopic(topic);

// Disposing of the server waits for the running requests, and happens before the client is closed.
await using server = createServer(async (request, response) => {
  const [status, body] = await route(request);
  response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(body));
});
server.listen(Number(process.env.PORT ?? 8080), "127.0.0.1");
await Promise.race([once(process, "SIGTERM"), once(process, "SIGINT")]);
