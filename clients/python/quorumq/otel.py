"""Creates OpenTelemetry spans and metrics, and carries the trace context in record headers.

The library imports this module only for a client that was given a provider. Such a client uses the
subclasses below, so that other clients execute no telemetry code at all.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import Token
from functools import partial
from time import perf_counter
from types import TracebackType
from typing import Any

try:
    from opentelemetry import context, metrics, propagate, trace
except ImportError as error:
    raise ImportError(
        "telemetry needs the package opentelemetry-api; install it, or quorumq with the extra"
        " `otel`"
    ) from error

from quorumq.arguments import wrong_type
from quorumq.batching import RecordFuture
from quorumq.checking import HEADERS_MAX
from quorumq.connection import Connection
from quorumq.consumed import HELD, Action, ConsumedRecord, HeldRecords, Processing, RecordSettler
from quorumq.consumer import Consumer
from quorumq.errors import QuorumqError, from_message
from quorumq.producer import Producer
from quorumq.pulling import PulledRecord
from quorumq.records import (
    Header,
    Headers,
    HeaderValue,
    Record,
    RecordMetadata,
    RecordOptions,
    decoded_headers,
    encoded_header,
    header_pairs,
)
from quorumq.routing import Routing
from quorumq.transaction import Transaction
from quorumq.v1 import records_pb2
from quorumq.v1.routing_pb2 import PublishResult
from quorumq.values import Value

__all__ = ["context_of"]

# The advice of the messaging conventions.
_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)

_Attributes = dict[str, str | int]
_HeaderPairs = Sequence[Header | tuple[str, HeaderValue]]

_log = logging.getLogger("quorumq")


def context_of(record: Record | ConsumedRecord) -> context.Context:
    """Returns the trace context and baggage in a record's headers, for a span of your own."""
    return propagate.extract(_text_headers(record.headers), context.Context())


class _Operation:
    """A send, pull or handler call in progress. `attributes` are those of its metrics."""

    __slots__ = ("_began_s", "_measure", "attributes", "span")

    def __init__(
        self,
        span: trace.Span,
        attributes: _Attributes,
        measure: Callable[[float, _Attributes], None],
    ) -> None:
        self.span = span
        self.attributes = attributes
        self._measure = measure
        self._began_s = perf_counter()

    def fail(self, error_type: str, description: str) -> None:
        self.attributes["error.type"] = error_type
        self.span.set_attribute("error.type", error_type)
        self.span.set_status(trace.StatusCode.ERROR, description)

    def end(self, error: BaseException | None = None) -> None:
        try:
            if error is not None:
                self.fail(_error_type(error), f"{type(error).__name__}: {error}")
                self.span.record_exception(error)
            self._measure(perf_counter() - self._began_s, self.attributes)
            self.span.end()
        except Exception:
            # A broken span processor must neither fail a stored record nor keep others waiting.
            _log.exception("ending a span failed")


class Telemetry:
    """Starts the spans and records the metrics of one client. One provider may be None."""

    def __init__(
        self,
        tracer_provider: trace.TracerProvider | None,
        meter_provider: metrics.MeterProvider | None,
    ) -> None:
        if not isinstance(tracer_provider, trace.TracerProvider | None):
            raise wrong_type("tracer_provider", "an OpenTelemetry TracerProvider", tracer_provider)
        if not isinstance(meter_provider, metrics.MeterProvider | None):
            raise wrong_type("meter_provider", "an OpenTelemetry MeterProvider", meter_provider)
        self._has_spans = tracer_provider is not None
        self._has_metrics = meter_provider is not None
        self._tracer = (tracer_provider or trace.NoOpTracerProvider()).get_tracer("quorumq")
        meter = (meter_provider or metrics.NoOpMeterProvider()).get_meter("quorumq")
        counter = partial(meter.create_counter, unit="{message}")
        histogram = partial(
            meter.create_histogram, unit="s", explicit_bucket_boundaries_advisory=_BUCKETS_S
        )
        self._sent = counter("messaging.client.sent.messages")
        self._consumed = counter("messaging.client.consumed.messages")
        self._operation_duration = histogram("messaging.client.operation.duration")
        self._process_duration = histogram("messaging.process.duration")

    def producer(self, *arguments: Any, **options: Any) -> Producer:
        return _TracedProducer(self, *arguments, **options)

    def consumer(self, *arguments: Any, **options: Any) -> Consumer:
        return _TracedConsumer(self, *arguments, **options)

    def transaction(self, *arguments: Any, **options: Any) -> Transaction:
        return _TracedTransaction(self, *arguments, **options)

    def routing(self, connection: Connection) -> Routing:
        return _TracedRouting(self, connection)

    def start_send(self, destination: str, headers: Headers) -> tuple[_Operation, _HeaderPairs]:
        """Returns the operation of a record, and its headers with the trace context."""
        headers = header_pairs(headers)
        attributes = _attributes("send", destination)
        if not self._has_spans:
            return _Operation(trace.INVALID_SPAN, attributes, self._measure_send), headers
        given = _text_headers(headers)
        links = _links(propagate.extract(given, context.Context())) if given else []
        has_context = bool(links) or "traceparent" in given
        # Only the span whose context travels with the record is a PRODUCER span.
        kind = trace.SpanKind.CLIENT if has_context else trace.SpanKind.PRODUCER
        span = self._start_span(attributes, kind, links=links)
        operation = _Operation(span, attributes, self._measure_send)
        return operation, headers if has_context else _with_context(headers, given, span)

    def needs_outcome(self, operation: _Operation) -> bool:
        return self._has_metrics or operation.span.is_recording()

    def _measure_send(self, duration_s: float, attributes: _Attributes) -> None:
        self._sent.add(1, attributes)
        self._operation_duration.record(duration_s, attributes)

    async def send(
        self, topic: str, headers: Headers, send: Callable[..., Awaitable[RecordMetadata]]
    ) -> RecordMetadata:
        """Awaits `send(headers=...)` in a span."""
        operation, headers = self.start_send(topic, headers)
        try:
            stored = await send(headers=headers)
        except BaseException as error:
            operation.end(error)
            raise
        operation.span.set_attributes(_position(stored.partition, stored.offset))
        operation.end()
        return stored

    def count_consumed(self, records: int, topic: str, subscription: str) -> None:
        if records and self._has_metrics:
            self._consumed.add(records, _attributes("receive", topic, subscription))

    def start_process(
        self, record: ConsumedRecord, subscription: str
    ) -> tuple[_Operation, context.Context]:
        """Returns the operation of a handler, and the context in which the handler runs."""
        attributes = _attributes("process", record.topic, subscription)
        measure = self._process_duration.record
        if not self._has_spans:
            return _Operation(trace.INVALID_SPAN, attributes, measure), context.get_current()
        headers, enclosing = _text_headers(record.headers), trace.get_current_span()
        parent = propagate.extract(headers, context.get_current())
        links = _links(propagate.extract(headers, context.Context()))
        if enclosing.get_span_context().is_valid:
            # The program chose this parent, so the producer is only linked.
            parent = trace.set_span_in_context(enclosing, parent)
        of_record = _position(record.partition, record.offset)
        of_record["messaging.quorumq.delivery_count"] = record.delivery_count
        kind = trace.SpanKind.CONSUMER
        span = self._start_span(attributes | of_record, kind, links=links, parent=parent)
        return _Operation(span, attributes, measure), trace.set_span_in_context(span, parent)

    async def receive(
        self, topic: str, subscription: str, pulling: Awaitable[list[PulledRecord]]
    ) -> list[PulledRecord]:
        """Awaits a pull in a span that links to the producer of each record."""
        attributes = _attributes("receive", topic, subscription)
        span = self._start_span(attributes, trace.SpanKind.CLIENT)
        operation = _Operation(span, attributes, self._operation_duration.record)
        try:
            pulled = await pulling
        except BaseException as error:
            operation.end(error if isinstance(error, Exception) else None)
            raise
        span.set_attribute("messaging.batch.message_count", len(pulled))
        for one in pulled:
            for link in _links(context_of(one.record)):
                span.add_link(link.context, _position(one.record.partition, one.record.offset))
        self.count_consumed(len(pulled), topic, subscription)
        operation.end()
        return pulled

    def _start_span(
        self,
        attributes: _Attributes,
        kind: trace.SpanKind,
        *,
        links: Sequence[trace.Link] = (),
        parent: context.Context | None = None,
    ) -> trace.Span:
        name = (
            f"{attributes['messaging.operation.name']} {attributes['messaging.destination.name']}"
        )
        # The conventions have renamed `messaging.system`, and most back ends know only that name.
        attributes = {**attributes, "messaging.system.name": "quorumq"}
        return self._tracer.start_span(name, parent, kind, attributes, links)


class _TracedProducer(Producer):
    """Gives each record a span that lasts until the record is acknowledged or fails."""

    def __init__(self, telemetry: Telemetry, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._telemetry = telemetry

    def send(
        self,
        value: Value,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        dedup_id: str | None = None,
        options: RecordOptions | None = None,
    ) -> RecordFuture:
        operation, headers = self._telemetry.start_send(self.topic, headers)
        try:
            future = super().send(
                value,
                key=key,
                headers=headers,
                partition=partition,
                timestamp_ms=timestamp_ms,
                dedup_id=dedup_id,
                options=options,
            )
        except Exception as error:
            operation.end(error)
            raise
        if self._telemetry.needs_outcome(operation):
            # Unlike add_done_callback, this also runs if the event loop stops right afterwards.
            future.batch.waiters.append(partial(_end_send, operation, future))
        return future


def _end_send(operation: _Operation, future: RecordFuture) -> None:
    outcome = future._peek()
    if isinstance(outcome, QuorumqError):
        operation.end(outcome)
    else:
        operation.span.set_attributes(_position(outcome.partition, outcome.offset))
        operation.end()


class _TracedRouting(Routing):
    """Gives each published record a span."""

    def __init__(self, telemetry: Telemetry, connection: Connection) -> None:
        super().__init__(connection)
        self._telemetry = telemetry

    async def publish_many(
        self, exchange: str, records: Sequence[records_pb2.Record], *, namespace: str = "default"
    ) -> list[PublishResult]:
        started = [self._start(exchange, record) for record in records]
        try:
            traced = [record for _, record in started]
            results = await super().publish_many(exchange, traced, namespace=namespace)
        except BaseException as error:
            for operation, _ in started:
                operation.end(error)
            raise
        for (operation, _), result in zip(started, results, strict=True):
            operation.end(from_message(result.error) if result.HasField("error") else None)
        return results

    def _start(
        self, exchange: str, record: records_pb2.Record
    ) -> tuple[_Operation, records_pb2.Record]:
        given = decoded_headers(record)
        operation, headers = self._telemetry.start_send(exchange or record.subject, given)
        traced = records_pb2.Record()
        traced.CopyFrom(record)  # The caller may publish its record again.
        traced.headers.extend(map(encoded_header, headers[len(given) :]))
        return operation, traced


class _TracedTransaction(Transaction):
    """Gives each record a span that lasts until the transaction has an outcome."""

    def __init__(self, telemetry: Telemetry, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._telemetry = telemetry
        self._operations: list[_Operation] = []

    def send(self, topic: str, value: Value, *, headers: Headers = (), **options: Any) -> None:
        self._trace(topic, headers, partial(super().send, topic, value, **options))

    def publish(
        self, exchange: str, value: Value, *, headers: Headers = (), **options: Any
    ) -> None:
        destination = exchange or options.get("routing_key", "")
        self._trace(destination, headers, partial(super().publish, exchange, value, **options))

    def _trace(self, destination: str, headers: Headers, send: Callable[..., None]) -> None:
        operation, headers = self._telemetry.start_send(destination, headers)
        try:
            send(headers=headers)
        except Exception as error:
            operation.end(error)
            raise
        if self._telemetry.needs_outcome(operation):
            self._operations.append(operation)

    def _report_outcome(self, error: QuorumqError | None) -> None:
        operations, self._operations = self._operations, []
        for operation in operations:
            if self.id:
                operation.span.set_attribute("messaging.quorumq.transaction.id", self.id)
            operation.end(error)


class _TracedConsumer(Consumer):
    """Counts the records that the program receives."""

    def __init__(self, telemetry: Telemetry, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._inbox.new_held = partial(_TracedRecords, telemetry, self.subscription)
        self._count = partial(
            telemetry.count_consumed, topic=self.topic, subscription=self.subscription
        )

    async def __anext__(self) -> ConsumedRecord:
        record = await super().__anext__()
        self._count(1)
        return record

    def _for_thread[A, R](self, function: Callable[[A], R]) -> Callable[[A], R]:
        """Returns a function that runs under the caller's span on whichever thread calls it."""
        current = context.get_current()

        def call(argument: A) -> R:
            token = context.attach(current)
            try:
                return function(argument)
            finally:
                context.detach(token)

        return call

    def _at_hand(self, max_records: int) -> list[ConsumedRecord]:
        records = super()._at_hand(max_records)
        self._count(len(records))
        return records


class _TracedRecords(HeldRecords):
    """Creates a span for `record.process()`, and notes in it why the record is not acknowledged."""

    __slots__ = ("operations", "subscription", "telemetry")

    def __init__(
        self,
        telemetry: Telemetry,
        subscription: str,
        settler: RecordSettler,
        partition: int,
        lease_id: int,
    ) -> None:
        super().__init__(settler, partition, lease_id)
        self.telemetry = telemetry
        self.subscription = subscription
        self.operations: dict[int, _Operation] = {}  # by offset

    def processing(self, record: ConsumedRecord) -> Processing:  # type: ignore[override]
        return _TracedProcessing(record, self)

    def settle(self, record: ConsumedRecord, state: int, action: Action) -> None:
        operation = self.operations.pop(record.offset, None)  # Only the first settlement counts.
        if operation is not None and self.states[record.offset - self.first_offset] == HELD:
            name = str(action.WhichOneof("action"))
            operation.span.set_attribute("messaging.quorumq.settlement", name)
            if name != "release":
                operation.fail(name, getattr(action, name).reason)
        super().settle(record, state, action)


class _TracedProcessing(Processing):
    __slots__ = ("_held", "_operation", "_token")

    _operation: _Operation
    _token: Token[context.Context]

    def __init__(self, record: ConsumedRecord, held: _TracedRecords) -> None:
        super().__init__(record)
        self._held = held

    async def __aenter__(self) -> ConsumedRecord:
        return self.__enter__()

    def __enter__(self) -> ConsumedRecord:
        record, held = self._record, self._held
        self._operation, current = held.telemetry.start_process(record, held.subscription)
        held.operations[record.offset] = self._operation
        self._token = context.attach(current)
        return record

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            super().__exit__(kind, error, traceback)
        finally:
            self._held.operations.pop(self._record.offset, None)
            context.detach(self._token)
            self._operation.end(error if isinstance(error, Exception) else None)


def _attributes(operation: str, destination: str, subscription: str | None = None) -> _Attributes:
    """Returns the attributes that spans and metrics share."""
    attributes: _Attributes = {
        "messaging.system": "quorumq",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
    }
    if subscription is not None:
        attributes["messaging.destination.subscription.name"] = subscription
    return attributes


def _text_headers(headers: Iterable[object]) -> dict[str, str]:
    """Returns headers as propagators expect them. Invalid items are left for `send` to reject."""
    found: dict[str, str] = {}
    for header in headers:
        match header:
            case [str(name), bytes(value), *_]:
                found[name.lower()] = value.decode("latin-1")
            case [str(name), value, *_]:
                found[name.lower()] = value if isinstance(value, str) else ""
    return found


def _with_context(headers: _HeaderPairs, given: dict[str, str], span: trace.Span) -> _HeaderPairs:
    carrier: dict[str, str] = {}
    propagate.inject(carrier, trace.set_span_in_context(span))
    added = [(name, value) for name, value in carrier.items() if name.lower() not in given]
    return headers if len(headers) + len(added) > HEADERS_MAX else [*headers, *added]


def _links(carried: context.Context) -> list[trace.Link]:
    created = trace.get_current_span(carried).get_span_context()
    return [trace.Link(created)] if created.is_valid else []


def _position(partition: int, offset: int) -> _Attributes:
    return {
        "messaging.destination.partition.id": str(partition),
        "messaging.message.id": f"{partition}:{offset}",
    }


def _error_type(error: BaseException) -> str:
    kind = type(error)
    is_builtin = kind.__module__ == "builtins"
    return kind.__qualname__ if is_builtin else f"{kind.__module__}.{kind.__qualname__}"
