"""An OpenTelemetry SDK that keeps the spans and metrics of one client in memory."""

from __future__ import annotations

from collections.abc import Iterator

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader, NumberDataPoint
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import format_span_id, format_trace_id

from clients.conformance.driver import Json


class RecordedTelemetry:
    """`options` are the arguments for `connect`."""

    def __init__(self) -> None:
        self._spans = InMemorySpanExporter()
        self._metrics = InMemoryMetricReader()
        tracers = TracerProvider()
        tracers.add_span_processor(SimpleSpanProcessor(self._spans))
        meters = MeterProvider([self._metrics])
        self.options = {"tracer_provider": tracers, "meter_provider": meters}

    def report(self) -> Json:
        spans = map(_encode_span, self._spans.get_finished_spans())
        return {"spans": list(spans), "metrics": list(self._data_points())}

    def _data_points(self) -> Iterator[Json]:
        data = self._metrics.get_metrics_data()
        resources = () if data is None else data.resource_metrics
        scopes = (scope for resource in resources for scope in resource.scope_metrics)
        for metric in (metric for scope in scopes for metric in scope.metrics):
            for point in metric.data.data_points:
                yield {
                    "name": metric.name,
                    "unit": metric.unit,
                    "attributes": dict(point.attributes or {}),
                    "count": point.value if isinstance(point, NumberDataPoint) else point.count,
                }


def _encode_span(span: ReadableSpan) -> Json:
    assert span.context is not None
    return {
        "name": span.name,
        "kind": span.kind.name.lower(),
        "trace_id": format_trace_id(span.context.trace_id),
        "span_id": format_span_id(span.context.span_id),
        "parent_id": format_span_id(span.parent.span_id) if span.parent else "",
        "links": [format_span_id(link.context.span_id) for link in span.links],
        "failed": not span.status.is_ok,
        "attributes": dict(span.attributes or {}),
    }
