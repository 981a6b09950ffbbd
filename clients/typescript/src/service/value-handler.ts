import { types } from "node:util";
import type { Client } from "../client.js";
import type { Handler, HandlerContext } from "../consumer/handling.js";
import type { ConsumedRecord } from "../consumer/record.js";
import { ClosedError, InvalidBodyError, QuorumqError } from "../errors.js";
import { bodyOf } from "../values/codec.js";
import { type BodyType, decoderFor } from "../values/decoding.js";
import { replyAddress } from "./requests.js";

/** What the handler of a runner gets besides its value. */
export interface RunnerContext extends HandlerContext {
  /** The record, for its key and headers, or to settle it. */
  readonly record: ConsumedRecord;
  /** The runner's client. */
  readonly client: Client;
}

/** Processes the value of a record. Returning acknowledges the record, and throwing retries it. */
export type ValueHandler<Value> = (value: Value, context: RunnerContext) => unknown;

/** @internal Returns a handler of records that decodes their bodies, calls `handler`, and may reply. */
export function recordHandler(
  client: Client,
  handler: ValueHandler<never>,
  { type, replies = false }: { type?: BodyType; replies?: boolean },
): Handler {
  const decode = decoderFor(type, client.codec);
  return async (record, handlerContext) => {
    const context = new Context(client, record, handlerContext);
    const isRequest = replies && replyAddress(record) !== undefined;
    let value: never;
    try {
      value = (await decode(record.value)) as never;
    } catch (error) {
      if (error instanceof InvalidBodyError) await rejectBody(context, error, isRequest);
      throw error; // Only the first settlement counts, so after a dead letter this merely logs the error.
    }
    return isRequest ? answer(context, () => handler(value, context)) : handler(value, context);
  };
}

class Context implements RunnerContext {
  readonly #handlerContext: HandlerContext;

  constructor(
    readonly client: Client,
    readonly record: ConsumedRecord,
    handlerContext: HandlerContext,
  ) {
    this.#handlerContext = handlerContext;
  }

  // Node.js creates a signal on first use, which most handlers never make.
  get signal(): AbortSignal {
    return this.#handlerContext.signal;
  }
}

async function rejectBody({ client, record }: RunnerContext, error: InvalidBodyError, isRequest: boolean) {
  const reason = `InvalidBody: ${error.message}`;
  record.deadLetter({ reason });
  if (isRequest) await client.replyError(record, reason);
}

/** Replies with the result or the failure of `call`. If no reply can be stored, this throws and the record is retried. */
async function answer(context: RunnerContext, call: () => unknown): Promise<unknown> {
  const { client, record } = context;
  let body;
  try {
    const result = await call();
    if (types.isGeneratorObject(result)) return result; // It has not run, and the consumer refuses it.
    body = bodyOf(result, client.codec);
  } catch (error) {
    // After a shutdown, another worker gets the request and answers it.
    const isCancelled = context.signal.reason instanceof ClosedError;
    if (!isCancelled) await refuse(context, error);
    throw error;
  }
  try {
    return await client.reply(record, { value: body });
  } catch (error) {
    if (error instanceof QuorumqError && error.reason.endsWith("_TOO_LARGE")) await refuse(context, error);
    throw error;
  }
}

async function refuse({ client, record }: RunnerContext, error: unknown): Promise<void> {
  await client.replyError(record, error);
  record.ack(); // A retry could do the work after the requester was told that it had failed.
}
