package main

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	quorumq "quorumq.io/client"
	"quorumq.io/client/otelquorumq"
)

// A recorder keeps the spans and metrics of one client in memory.
type recorder struct {
	spans   *tracetest.SpanRecorder
	metrics *metric.ManualReader
}

var recorders registry[string, recorder]

func newRecorder(client string) quorumq.Telemetry {
	r := recorder{tracetest.NewSpanRecorder(), metric.NewManualReader()}
	recorders.put(client, r)
	return otelquorumq.New(&otelquorumq.Options{
		TracerProvider: trace.NewTracerProvider(trace.WithSpanProcessor(r.spans)),
		MeterProvider:  metric.NewMeterProvider(metric.WithReader(r.metrics)),
	})
}

func (r recorder) report(ctx context.Context) object {
	spans := each(r.spans.Ended(), spanJSON) // The metrics of an ended span are recorded already.
	var collected metricdata.ResourceMetrics
	must(r.metrics.Collect(ctx, &collected))
	points := []object{}
	for _, scope := range collected.ScopeMetrics {
		for _, m := range scope.Metrics {
			points = append(points, pointsJSON(m)...)
		}
	}
	return object{"spans": spans, "metrics": points}
}

func spanJSON(span trace.ReadOnlySpan) object {
	parentID := ""
	if span.Parent().IsValid() {
		parentID = span.Parent().SpanID().String()
	}
	return object{
		"name": span.Name(), "kind": span.SpanKind().String(), "failed": span.Status().Code == codes.Error,
		"trace_id": span.SpanContext().TraceID(), "span_id": span.SpanContext().SpanID(), "parent_id": parentID,
		"links":      each(span.Links(), func(link trace.Link) string { return link.SpanContext.SpanID().String() }),
		"attributes": attributesJSON(span.Attributes()),
	}
}

func pointsJSON(m metricdata.Metrics) []object {
	point := func(attributes attribute.Set, count any) object {
		return object{"name": m.Name, "unit": m.Unit, "attributes": attributesJSON(attributes.ToSlice()), "count": count}
	}
	if sum, ok := m.Data.(metricdata.Sum[int64]); ok {
		return each(sum.DataPoints, func(p metricdata.DataPoint[int64]) object { return point(p.Attributes, p.Value) })
	}
	return each(m.Data.(metricdata.Histogram[float64]).DataPoints, func(p metricdata.HistogramDataPoint[float64]) object {
		return point(p.Attributes, p.Count)
	})
}

func attributesJSON(attributes []attribute.KeyValue) object {
	result := object{}
	for _, one := range attributes {
		result[string(one.Key)] = one.Value.AsInterface()
	}
	return result
}
