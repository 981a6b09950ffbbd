// Spans and metrics by OpenTelemetry's messaging conventions. The rest of the library never imports this module.

import {
  type Attributes,
  type Context,
  context,
  type Counter,
  diag,
  type Histogram,
  isSpanContextValid,
  type Link,
  type MeterProvider,
  metrics,
  propagation,
  ROOT_CONTEXT,
  type Span,
  SpanKind,
  SpanStatusCode,
  trace,
  type Tracer,
  type TracerProvider,
} from "@opentelemetry/api";
import type { Handler } from "./consumer/handling.js";
import { type Action, type ConsumedRecord, heldBehind } from "./consumer/record.js";
import { messageOf } from "./failures.js";
import type { SendSpan, Telemetry } from "./plugins.js";
import { type HeaderEntry, headerEntries, HEADERS_MAX, nameAndValue } from "./records/headers.js";
import type { ReceivedRecord } from "./records/incoming.js";
import { checkShape, type OutgoingRecord } from "./records/outgoing.js";
import { now } from "./waiting.js";

/** The options of `openTelemetry`. */
export interface OpenTelemetryOptions {
  /** The default is the global provider. */
  tracerProvider?: TracerProvider;
  /** The default is the global provider, which must be registered by then. */
  meterProvider?: MeterProvider;
}

const SCOPE = "quorumq";
const DURATION = {
  unit: "s",
  advice: { explicitBucketBoundaries: [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10] },
};
const COUNT = { unit: "{message}" };

/** Returns the `telemetry` option of `connect`. It uses the global propagator and context manager. */
export function openTelemetry(options: OpenTelemetryOptions = {}): Telemetry {
  const { tracerProvider = trace.getTracerProvider(), meterProvider = metrics.getMeterProvider() } = options;
  return new MessagingTelemetry(tracerProvider, meterProvider);
}

/** Returns the trace context and baggage in a record's headers, for a span of your own. */
export function contextOf(record: ReceivedRecord): Context {
  return propagation.extract(ROOT_CONTEXT, textHeaders(record.headers));
}

class MessagingTelemetry implements Telemetry {
  readonly #tracer: Tracer;
  readonly #sent: Counter;
  readonly #sendDuration: Histogram;
  readonly #consumed: Counter;
  readonly #processDuration: Histogram;

  constructor(tracerProvider: TracerProvider, meterProvider: MeterProvider) {
    const meter = meterProvider.getMeter(SCOPE);
    this.#tracer = tracerProvider.getTracer(SCOPE);
    this.#sent = meter.createCounter("messaging.client.sent.messages", COUNT);
    this.#sendDuration = meter.createHistogram("messaging.client.operation.duration", DURATION);
    this.#consumed = meter.createCounter("messaging.client.consumed.messages", COUNT);
    this.#processDuration = meter.createHistogram("messaging.process.duration", DURATION);
  }

  startSend(destination: string, record: OutgoingRecord): SendSpan {
    checkShape(record);
    const headers = headerEntries(record.headers);
    const given = textHeaders(headers);
    const links = headers.length > 0 ? linksTo(given) : [];
    const hasContext = links.length > 0 || "traceparent" in given;
    // Only the span whose context travels with the record is a PRODUCER span.
    const kind = hasContext ? SpanKind.CLIENT : SpanKind.PRODUCER;
    const attributes = attributesOf("send", destination);
    const span = this.#startSpan(`send ${destination}`, kind, attributes, links, context.active());
    const startedAt = now();
    const end: SendSpan["end"] = ({ stored, error, transactionId }) => {
      if (stored) span.setAttributes(positionOf(stored));
      if (transactionId) span.setAttribute("messaging.quorumq.transaction.id", transactionId);
      if (error !== undefined) attributes["error.type"] = recordError(span, error);
      this.#sent.add(1, attributes);
      this.#sendDuration.record(secondsSince(startedAt), attributes);
      span.end();
    };
    return {
      record: { ...record, headers: hasContext ? headers : withContext(headers, given, span) },
      end: (outcome) => guarded(() => end(outcome)),
    };
  }

  received(topic: string, subscription: string): void {
    this.#consumed.add(1, attributesOf("receive", topic, subscription));
  }

  traceHandler(topic: string, subscription: string, handler: Handler): Handler {
    const attributes = attributesOf("process", topic, subscription);
    return async (record, handlerContext) => {
      const { span, current } = this.#startProcessing(record, attributes);
      const startedAt = now();
      let thrown: { error: unknown } | undefined;
      try {
        return await context.with(current, handler, undefined, record, handlerContext);
      } catch (error) {
        thrown = { error };
        throw error;
      } finally {
        guarded(() => {
          const errorType = recordOutcome(span, heldBehind(record).settlement, thrown);
          const measured = errorType === undefined ? attributes : { ...attributes, "error.type": errorType };
          this.#processDuration.record(secondsSince(startedAt), measured);
          span.end();
        });
      }
    };
  }

  #startProcessing(record: ConsumedRecord, attributes: Attributes): { span: Span; current: Context } {
    const headers = textHeaders(record.headers);
    const enclosing = trace.getActiveSpan();
    let parent = propagation.extract(context.active(), headers);
    // The program has chosen this parent, so the producer is only linked.
    if (enclosing && isSpanContextValid(enclosing.spanContext())) parent = trace.setSpan(parent, enclosing);
    const details = { ...attributes, ...positionOf(record), "messaging.quorumq.delivery_count": record.deliveryCount };
    const span = this.#startSpan(`process ${record.topic}`, SpanKind.CONSUMER, details, linksTo(headers), parent);
    this.#consumed.add(1, attributes);
    return { span, current: trace.setSpan(parent, span) };
  }

  #startSpan(name: string, kind: SpanKind, common: Attributes, links: Link[], parent: Context): Span {
    // The conventions have renamed messaging.system, and most back ends know only the old name.
    const attributes = { ...common, "messaging.system.name": "quorumq" };
    return this.#tracer.startSpan(name, { kind, attributes, links }, parent);
  }
}

function attributesOf(operation: string, destination: string, subscription?: string): Attributes {
  const attributes: Attributes = {
    "messaging.system": "quorumq",
    "messaging.operation.name": operation,
    "messaging.operation.type": operation,
    "messaging.destination.name": destination,
  };
  if (subscription !== undefined) attributes["messaging.destination.subscription.name"] = subscription;
  return attributes;
}

function positionOf({ partition, offset }: { partition: number; offset: bigint }): Attributes {
  return { "messaging.destination.partition.id": String(partition), "messaging.message.id": `${partition}:${offset}` };
}

/** Returns headers as propagators expect them. Invalid ones are left for the send to reject. */
function textHeaders(headers: readonly HeaderEntry[]): Record<string, string> {
  const texts = Object.create(null) as Record<string, string>;
  for (const header of headers) {
    const { name, value } = nameAndValue(header);
    if (typeof name !== "string") continue;
    const text = value instanceof Uint8Array ? Buffer.from(value).toString("latin1") : value;
    texts[name.toLowerCase()] = typeof text === "string" ? text : "";
  }
  return texts;
}

function withContext(headers: HeaderEntry[], given: Record<string, string>, span: Span): HeaderEntry[] {
  const carrier: Record<string, string> = {};
  propagation.inject(trace.setSpan(context.active(), span), carrier);
  const added = Object.entries(carrier).filter(([name]) => !(name.toLowerCase() in given));
  return headers.length + added.length > HEADERS_MAX ? headers : [...headers, ...added];
}

function linksTo(headers: Record<string, string>): Link[] {
  const created = trace.getSpanContext(propagation.extract(ROOT_CONTEXT, headers));
  return created && isSpanContextValid(created) ? [{ context: created }] : [];
}

/** Notes in a span why its record is not acknowledged, and returns the `error.type` of a failure. */
function recordOutcome(span: Span, settlement: Action | undefined, thrown: { error: unknown } | undefined) {
  const action = settlement?.case ?? (thrown ? "retry" : "ack");
  const name = action === "deadLetter" ? "dead_letter" : action;
  if (name !== "ack") span.setAttribute("messaging.quorumq.settlement", name);
  if (thrown) return recordError(span, thrown.error);
  if (settlement?.case !== "retry" && settlement?.case !== "deadLetter") return undefined;
  span.setAttribute("error.type", name);
  span.setStatus({ code: SpanStatusCode.ERROR, message: settlement.value.reason });
  return name;
}

/** Marks a span as failed, and returns its `error.type`. */
function recordError(span: Span, error: unknown): string {
  const type = error instanceof Error ? error.name : "_OTHER";
  span.setAttribute("error.type", type);
  span.setStatus({ code: SpanStatusCode.ERROR, message: `${type}: ${messageOf(error)}` });
  span.recordException(error instanceof Error ? error : messageOf(error));
  return type;
}

function secondsSince(time: number): number {
  return (now() - time) / 1000;
}

/** A broken span processor must not change the outcome of a record. */
function guarded(report: () => void): void {
  try {
    report();
  } catch (error) {
    diag.error("quorumq: ending a span failed", error);
  }
}
