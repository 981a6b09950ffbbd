package io.quorumq.client;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.common.AttributesBuilder;
import io.opentelemetry.api.metrics.DoubleHistogram;
import io.opentelemetry.api.metrics.LongCounter;
import io.opentelemetry.api.metrics.Meter;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanBuilder;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.Scope;
import io.opentelemetry.context.propagation.TextMapGetter;
import io.opentelemetry.context.propagation.TextMapPropagator;
import java.util.List;
import java.util.Locale;
import java.util.Map;

/**
 * Creates spans and metrics by OpenTelemetry's messaging conventions, and carries the trace context
 * in the headers of records. Only this class needs the optional dependency {@code
 * io.opentelemetry:opentelemetry-api}.
 */
public final class OtelTelemetry implements Telemetry {
  private static final String SCOPE = "quorumq";
  private static final String SYSTEM = "quorumq";
  private static final List<Double> BUCKETS_SECONDS =
      List.of(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0);

  private static final TextMapGetter<Map<String, String>> HEADERS =
      new TextMapGetter<>() {
        @Override
        @SuppressWarnings("deprecation") // Earlier versions of the API require it.
        public Iterable<String> keys(Map<String, String> headers) {
          return headers.keySet();
        }

        @Override
        public String get(Map<String, String> headers, String name) {
          return headers.get(name.toLowerCase(Locale.ROOT));
        }
      };

  private final Tracer tracer;
  private final TextMapPropagator propagator;
  private final LongCounter sentMessages;
  private final LongCounter consumedMessages;
  private final DoubleHistogram sendDuration;
  private final DoubleHistogram processDuration;

  /** Uses the tracer provider, the meter provider and the propagators of this instance. */
  public OtelTelemetry(OpenTelemetry openTelemetry) {
    tracer = openTelemetry.getTracer(SCOPE);
    propagator = openTelemetry.getPropagators().getTextMapPropagator();
    Meter meter = openTelemetry.getMeter(SCOPE);
    sentMessages =
        counter(meter, "messaging.client.sent.messages", "Records that the program tried to send");
    consumedMessages =
        counter(meter, "messaging.client.consumed.messages", "Records that the program received");
    sendDuration =
        histogram(meter, "messaging.client.operation.duration", "Time to send and store a record");
    processDuration = histogram(meter, "messaging.process.duration", "Time to handle a record");
  }

  private static LongCounter counter(Meter meter, String name, String description) {
    return meter.counterBuilder(name).setDescription(description).setUnit("{message}").build();
  }

  private static DoubleHistogram histogram(Meter meter, String name, String description) {
    return meter
        .histogramBuilder(name)
        .setDescription(description)
        .setUnit("s")
        .setExplicitBucketBoundariesAdvice(BUCKETS_SECONDS)
        .build();
  }

  @Override
  public Operation startSend(String destination, Map<String, String> headers) {
    Attributes attributes = attributes("send", destination, "");
    SpanContext given = Span.fromContext(extract(headers)).getSpanContext();
    boolean hasContext = given.isValid() || headers.containsKey("traceparent");
    // Only the span whose context travels with the record is a PRODUCER span.
    SpanKind kind = hasContext ? SpanKind.CLIENT : SpanKind.PRODUCER;
    Span span = span("send " + destination, kind, attributes, given).startSpan();
    if (!hasContext) {
      propagator.inject(Context.current().with(span), headers, Map::put);
    }
    return new TimedSpan(span, attributes, sendDuration) {
      @Override
      void ended(Attributes outcome) {
        sentMessages.add(1, outcome);
      }
    };
  }

  @Override
  public Operation startProcess(
      LeasedRecord record, String subscription, Map<String, String> headers) {
    Attributes attributes = attributes("process", record.topic(), subscription);
    Context carried = extract(headers);
    SpanContext sender = Span.fromContext(carried).getSpanContext();
    Span span =
        span("process " + record.topic(), SpanKind.CONSUMER, attributes, sender)
            .setParent(carried)
            .setAttribute("messaging.quorumq.delivery_count", record.deliveryCount())
            .startSpan();
    Scope scope = carried.with(span).makeCurrent();
    return new TimedSpan(span, attributes, processDuration) {
      @Override
      void ended(Attributes outcome) {
        scope.close();
      }
    };
  }

  @Override
  public void consumed(String topic, String subscription) {
    consumedMessages.add(1, attributes("receive", topic, subscription));
  }

  private Context extract(Map<String, String> headers) {
    return propagator.extract(Context.root(), headers, HEADERS);
  }

  private SpanBuilder span(String name, SpanKind kind, Attributes attributes, SpanContext link) {
    SpanBuilder span = tracer.spanBuilder(name).setSpanKind(kind).setAllAttributes(attributes);
    // The conventions have renamed this attribute, and most back ends know only the old one.
    span.setAttribute("messaging.system.name", SYSTEM);
    return link.isValid() ? span.addLink(link) : span;
  }

  private static Attributes attributes(String operation, String destination, String subscription) {
    AttributesBuilder attributes =
        Attributes.builder()
            .put("messaging.system", SYSTEM)
            .put("messaging.operation.name", operation)
            .put("messaging.operation.type", operation)
            .put("messaging.destination.name", destination);
    if (!subscription.isEmpty()) {
      attributes.put("messaging.destination.subscription.name", subscription);
    }
    return attributes.build();
  }

  /** A span whose duration is also recorded in a histogram. */
  private abstract static class TimedSpan implements Operation {
    private final long startedAt = Time.now();
    private final Span span;
    private final DoubleHistogram duration;
    private Attributes attributes;

    TimedSpan(Span span, Attributes attributes, DoubleHistogram duration) {
      this.span = span;
      this.attributes = attributes;
      this.duration = duration;
    }

    abstract void ended(Attributes outcome);

    @Override
    public void setAttribute(String name, String value) {
      span.setAttribute(name, value);
    }

    @Override
    public void fail(String errorType, String description, Throwable cause) {
      attributes = attributes.toBuilder().put("error.type", errorType).build();
      span.setAttribute("error.type", errorType);
      span.setStatus(StatusCode.ERROR, description);
      if (cause != null) {
        span.recordException(cause);
      }
    }

    @Override
    public void end() {
      ended(attributes);
      double seconds = (double) (Time.now() - startedAt) / Time.SECOND;
      duration.record(seconds, attributes, Context.root().with(span));
      span.end();
    }
  }
}
