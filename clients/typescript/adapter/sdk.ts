// An OpenTelemetry SDK that keeps everything in memory.

import { context, propagation, SpanKind, SpanStatusCode } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { W3CTraceContextPropagator } from "@opentelemetry/core";
import { MeterProvider, type MetricData, MetricReader } from "@opentelemetry/sdk-metrics";
import { type ReadableSpan, type SpanProcessor, TracerProvider } from "@opentelemetry/sdk-trace";
import { openTelemetry } from "@quorumq/client/otel";

context.setGlobalContextManager(new AsyncLocalStorageContextManager());
propagation.setGlobalPropagator(new W3CTraceContextPropagator());

const done = () => Promise.resolve();

class OnDemandReader extends MetricReader {
  protected onShutdown = done;
  protected onForceFlush = done;
}

export function inMemory() {
  const spans: ReadableSpan[] = [];
  const processor: SpanProcessor = {
    onStart: () => undefined,
    onEnd: (span) => void spans.push(span),
    forceFlush: done,
    shutdown: done,
  };
  const reader = new OnDemandReader();
  const tracerProvider = new TracerProvider({ spanProcessors: [processor] });
  const telemetry = openTelemetry({ tracerProvider, meterProvider: new MeterProvider({ readers: [reader] }) });
  const report = async () => {
    const { scopeMetrics } = (await reader.collect()).resourceMetrics;
    return { spans: spans.map(fromSpan), metrics: scopeMetrics.flatMap(({ metrics }) => metrics.flatMap(fromMetric)) };
  };
  return { telemetry, report };
}

function fromSpan(span: ReadableSpan): object {
  return {
    name: span.name,
    kind: SpanKind[span.kind].toLowerCase(),
    trace_id: span.spanContext().traceId,
    span_id: span.spanContext().spanId,
    parent_id: span.parentSpanContext?.spanId ?? "",
    links: span.links.map((link) => link.context.spanId),
    failed: span.status.code === SpanStatusCode.ERROR,
    attributes: span.attributes,
  };
}

function fromMetric({ descriptor: { name, unit }, dataPoints }: MetricData): object[] {
  return dataPoints.map(({ attributes, value }) => {
    return { name, unit, attributes, count: typeof value === "number" ? value : value.count };
  });
}
