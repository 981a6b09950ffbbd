// Package otelquorumq gives a quorumq client OpenTelemetry spans and metrics by the messaging conventions, and carries
// the trace context in the headers of records:
//
//	client, err := quorumq.Connect(ctx, &quorumq.Options{Telemetry: otelquorumq.New(nil)})
package otelquorumq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	quorumq "quorumq.io/client"
)

const scope = "quorumq"

// Options configure [New]. The default of each is the global one of the package [otel].
type Options struct {
	// TracerProvider creates the spans.
	TracerProvider trace.TracerProvider
	// MeterProvider creates the metrics.
	MeterProvider metric.MeterProvider
	// Propagator writes and reads the headers. If the program has not yet set a global one, the default is W3C Trace
	// Context and Baggage, as in the other languages.
	Propagator propagation.TextMapPropagator
}

type telemetry struct {
	tracer                        trace.Tracer
	propagator                    propagation.TextMapPropagator
	sent, consumed                metric.Int64Counter
	sendDuration, processDuration metric.Float64Histogram
}

// New returns the value for [quorumq.Options.Telemetry]. A nil options pointer selects the defaults.
func New(options *Options) quorumq.Telemetry {
	o := *cmp.Or(options, &Options{})
	if o.TracerProvider == nil {
		o.TracerProvider = otel.GetTracerProvider()
	}
	if o.MeterProvider == nil {
		o.MeterProvider = otel.GetMeterProvider()
	}
	if o.Propagator == nil {
		o.Propagator = defaultPropagator()
	}
	meter := o.MeterProvider.Meter(scope, metric.WithInstrumentationVersion(quorumq.Version))
	return &telemetry{
		tracer:          o.TracerProvider.Tracer(scope, trace.WithInstrumentationVersion(quorumq.Version)),
		propagator:      o.Propagator,
		sent:            newCounter(meter, "messaging.client.sent.messages", "Messages that producers attempted to send."),
		consumed:        newCounter(meter, "messaging.client.consumed.messages", "Messages delivered to the application."),
		sendDuration:    newHistogram(meter, "messaging.client.operation.duration", "Duration of send operations."),
		processDuration: newHistogram(meter, "messaging.process.duration", "Duration of processing operations."),
	}
}

func defaultPropagator() propagation.TextMapPropagator {
	if global := otel.GetTextMapPropagator(); len(global.Fields()) > 0 {
		return global
	}
	return propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{})
}

func newCounter(meter metric.Meter, name, description string) metric.Int64Counter {
	counter, err := meter.Int64Counter(name, metric.WithUnit("{message}"), metric.WithDescription(description))
	if err != nil {
		otel.Handle(err)
	}
	return counter
}

func newHistogram(meter metric.Meter, name, description string) metric.Float64Histogram {
	buckets := metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)
	histogram, err := meter.Float64Histogram(name, metric.WithUnit("s"), metric.WithDescription(description), buckets)
	if err != nil {
		otel.Handle(err)
	}
	return histogram
}

func (t *telemetry) StartSend(ctx context.Context, destination string, headers quorumq.Headers) (quorumq.Headers, func(quorumq.SendOutcome)) {
	began, attributes := time.Now(), operationAttributes("send", destination, "")
	given := &carrier{headers}
	links := t.links(given)
	hasContext := len(links) > 0 || given.has("traceparent")
	kind := trace.SpanKindProducer
	if hasContext { // Only the span whose context travels with the record is a producer span.
		kind = trace.SpanKindClient
	}
	ctx, span := t.tracer.Start(ctx, "send "+destination,
		trace.WithSpanKind(kind), trace.WithAttributes(attributes...), trace.WithLinks(links...))
	if !hasContext {
		headers = withContext(ctx, t.propagator, headers)
	}
	return headers, func(outcome quorumq.SendOutcome) {
		if receipt := outcome.Receipt; receipt != nil && span.IsRecording() {
			span.SetAttributes(position(receipt.Partition, receipt.Offset)...)
		}
		if outcome.TransactionID != "" {
			span.SetAttributes(attribute.String("messaging.quorumq.transaction.id", outcome.TransactionID))
		}
		if outcome.Err != nil {
			attributes = append(attributes, markError(span, outcome.Err))
		}
		set := metric.WithAttributeSet(attribute.NewSet(attributes...))
		t.sent.Add(ctx, 1, set)
		t.sendDuration.Record(ctx, time.Since(began).Seconds(), set)
		span.End()
	}
}

func (t *telemetry) StartProcess(ctx context.Context, subscription string, d *quorumq.Delivery) (context.Context, func(quorumq.ProcessOutcome)) {
	began, attributes := time.Now(), operationAttributes("process", d.Topic, subscription)
	given, enclosing := &carrier{d.Headers}, trace.SpanFromContext(ctx)
	ctx = t.propagator.Extract(ctx, given)
	if enclosing.SpanContext().IsValid() { // The program has chosen this parent, so the producer is only linked.
		ctx = trace.ContextWithSpan(ctx, enclosing)
	}
	own := append(position(d.Partition, d.Offset), attribute.Int("messaging.quorumq.delivery_count", d.DeliveryCount))
	ctx, span := t.tracer.Start(ctx, "process "+d.Topic, trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(slices.Concat(attributes, own)...), trace.WithLinks(t.links(given)...))
	set := metric.WithAttributeSet(attribute.NewSet(attributes...))
	t.consumed.Add(ctx, 1, set)
	return ctx, func(outcome quorumq.ProcessOutcome) {
		if outcome.Settlement != "ack" {
			span.SetAttributes(attribute.String("messaging.quorumq.settlement", outcome.Settlement))
		}
		if errorType, hasFailed := markOutcome(span, outcome); hasFailed {
			set = metric.WithAttributes(append(attributes, errorType)...)
		}
		t.processDuration.Record(ctx, time.Since(began).Seconds(), set)
		span.End()
	}
}

func (t *telemetry) Received(ctx context.Context, subscription string, record *quorumq.Record) {
	t.consumed.Add(ctx, 1, metric.WithAttributes(operationAttributes("receive", record.Topic, subscription)...))
}

// links returns a link to the span whose context the headers carry, if they carry one.
func (t *telemetry) links(headers *carrier) []trace.Link {
	if len(headers.headers) == 0 {
		return nil
	}
	link := trace.LinkFromContext(t.propagator.Extract(context.Background(), headers))
	if !link.SpanContext.IsValid() {
		return nil
	}
	return []trace.Link{link}
}

func operationAttributes(operation, destination, subscription string) []attribute.KeyValue {
	attributes := []attribute.KeyValue{
		// The conventions have renamed this attribute, and most back ends know only the old one.
		attribute.String("messaging.system", "quorumq"),
		attribute.String("messaging.system.name", "quorumq"),
		attribute.String("messaging.operation.name", operation),
		attribute.String("messaging.operation.type", operation),
		attribute.String("messaging.destination.name", destination),
	}
	if subscription != "" {
		attributes = append(attributes, attribute.String("messaging.destination.subscription.name", subscription))
	}
	return attributes
}

func position(partition int, offset int64) []attribute.KeyValue {
	return []attribute.KeyValue{
		attribute.String("messaging.destination.partition.id", strconv.Itoa(partition)),
		attribute.String("messaging.message.id", strconv.Itoa(partition)+":"+strconv.FormatInt(offset, 10)),
	}
}

func markOutcome(span trace.Span, outcome quorumq.ProcessOutcome) (errorType attribute.KeyValue, hasFailed bool) {
	switch {
	case outcome.Err != nil:
		return markError(span, outcome.Err), true
	case outcome.Settlement == "retry" || outcome.Settlement == "dead_letter":
		return markFailed(span, outcome.Settlement, outcome.Reason), true
	}
	return errorType, false
}

// markError uses the reason of a library's error as its type, because all of them have the same Go type.
func markError(span trace.Span, err error) attribute.KeyValue {
	span.RecordError(err)
	if e, ok := errors.AsType[*quorumq.Error](err); ok {
		return markFailed(span, e.Reason, err.Error())
	}
	return markFailed(span, fmt.Sprintf("%T", err), err.Error())
}

// markFailed returns the attribute that it has set, for the metrics.
func markFailed(span trace.Span, errorType, description string) attribute.KeyValue {
	typeAttribute := attribute.String("error.type", errorType)
	span.SetAttributes(typeAttribute)
	span.SetStatus(codes.Error, description)
	return typeAttribute
}
