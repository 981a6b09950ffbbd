import type { Handler } from "./consumer/handling.js";
import type { StoredRecord } from "./producer/receipt.js";
import type { OutgoingRecord } from "./records/outgoing.js";
import type { Codec } from "./values/codec.js";
import { jsonCodec } from "./values/json.js";

/** The options of `connect` that change how records are sent and handled. */
export interface PluginOptions {
  /** Converts the values that are not bytes, strings or null. The default is `jsonCodec`. */
  codec?: Codec;
  /** Creates spans and metrics. It comes from `openTelemetry()` in `@quorumq/client/otel`. */
  telemetry?: Telemetry;
}

/** @internal */
export type Plugins = PluginOptions & { codec: Codec };

/** @internal Applies the defaults, and throws a TypeError for an option that would fail only at its first use. */
export function resolvePlugins({ codec = jsonCodec, telemetry }: PluginOptions): Plugins {
  if (typeof codec.encode !== "function" || typeof codec.decode !== "function") {
    throw new TypeError("codec must have the methods encode and decode");
  }
  if (telemetry !== undefined && typeof telemetry.startSend !== "function") {
    throw new TypeError("telemetry must be the result of openTelemetry() from @quorumq/client/otel");
  }
  return { codec, telemetry };
}

/** What a client tells OpenTelemetry. Only `@quorumq/client/otel` implements this, so nothing else needs that package. */
export interface Telemetry {
  /** Begins to send a record to a topic or an exchange. */
  startSend(destination: string, record: OutgoingRecord): SendSpan;
  /** Counts a record that the program has taken without a handler. */
  received(topic: string, subscription: string): void;
  /** Returns a handler that calls `handler` in a span. */
  traceHandler(topic: string, subscription: string, handler: Handler): Handler;
}

/** The sending of one record. */
export interface SendSpan {
  /** The record with the headers of the trace context. */
  readonly record: OutgoingRecord;
  /** Reports the outcome. It never throws. */
  end(outcome: { stored?: StoredRecord; error?: unknown; transactionId?: string }): void;
}
