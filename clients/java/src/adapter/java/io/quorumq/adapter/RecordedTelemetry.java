package io.quorumq.adapter;

import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.propagation.ContextPropagators;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.metrics.data.HistogramPointData;
import io.opentelemetry.sdk.metrics.data.LongPointData;
import io.opentelemetry.sdk.metrics.data.MetricData;
import io.opentelemetry.sdk.metrics.data.PointData;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import io.opentelemetry.sdk.testing.exporter.InMemorySpanExporter;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import io.quorumq.client.OtelTelemetry;
import io.quorumq.client.Telemetry;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;

/** An OpenTelemetry SDK that keeps the spans and metrics of one client in memory. */
final class RecordedTelemetry {
  private final InMemorySpanExporter spans = InMemorySpanExporter.create();
  private final InMemoryMetricReader metrics = InMemoryMetricReader.create();

  Telemetry telemetry() {
    var tracing = SdkTracerProvider.builder().addSpanProcessor(SimpleSpanProcessor.create(spans));
    return new OtelTelemetry(
        OpenTelemetrySdk.builder()
            .setTracerProvider(tracing.build())
            .setMeterProvider(SdkMeterProvider.builder().registerMetricReader(metrics).build())
            .setPropagators(ContextPropagators.create(W3CTraceContextPropagator.getInstance()))
            .build());
  }

  Map<String, Object> json() {
    List<?> points =
        metrics.collectAllMetrics().stream()
            .flatMap(metric -> metric.getData().getPoints().stream().map(one -> point(metric, one)))
            .toList();
    List<?> ended = spans.getFinishedSpanItems().stream().map(RecordedTelemetry::span).toList();
    return Map.of("spans", ended, "metrics", points);
  }

  private static Map<String, Object> span(SpanData span) {
    return Map.of(
        "name", span.getName(),
        "kind", span.getKind().name().toLowerCase(Locale.ROOT),
        "trace_id", span.getTraceId(),
        "span_id", span.getSpanId(),
        "parent_id", span.getParentSpanContext().isValid() ? span.getParentSpanId() : "",
        "links", span.getLinks().stream().map(link -> link.getSpanContext().getSpanId()).toList(),
        "failed", span.getStatus().getStatusCode() == StatusCode.ERROR,
        "attributes", attributes(span.getAttributes()));
  }

  private static Map<String, Object> point(MetricData metric, PointData point) {
    long count =
        point instanceof HistogramPointData histogram
            ? histogram.getCount()
            : ((LongPointData) point).getValue();
    return Map.of(
        "name", metric.getName(),
        "unit", metric.getUnit(),
        "attributes", attributes(point.getAttributes()),
        "count", count);
  }

  private static Map<String, Object> attributes(Attributes attributes) {
    Map<String, Object> json = new HashMap<>();
    attributes.forEach((key, value) -> json.put(key.getKey(), value));
    return json;
  }
}
