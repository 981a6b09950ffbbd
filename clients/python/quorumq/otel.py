"""Creates OpenTelemetry spans and carries their context in record headers.

The library imports this module only for a client that was given a `tracer_provider`. Such a client
uses the subclasses below, so that other clients execute no tracing code at all.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import Token
from functools import partial
from types import TracebackType
from typing import Any

try:
    from opentelemetry import context, propagate, trace
except ImportError as error:
    raise ImportError(
        "tracing needs the package opentelemetry-api; install it, or quorumq with the extra `otel`"
    ) from error

from quorumq.arguments import wrong_type
from quorumq.batching import RecordFuture
from quorumq.checking import HEADERS_MAX
from quorumq.connection import Connection
from quorumq.consumed import HELD, Action, ConsumedRecord, HeldRecords, Processing, RecordSettler
from quorumq.errors import QuorumqError
from quorumq.producer import Producer
from quorumq.pulling import PulledRecord
from quorumq.records import Header, Headers, HeaderValue, Record, RecordOptions, header_pairs
from quorumq.transaction import Transaction
from quorumq.values import Value

__all__ = ["context_of"]


_Attributes = dict[str, str | int]
_HeaderPairs = Sequence[Header | tuple[str, HeaderValue]]

_log = logging.getLogger("quorumq")


def context_of(record: Record | ConsumedRecord) -> context.Context:
    """Returns the trace context and baggage in a record's headers, for a span of your own."""
    return propagate.extract(_text_headers(record.headers), context.Context())


class MessagingSpans:
    """Starts the spans of one client."""

    def __init__(self, provider: trace.TracerProvider) -> None:
        if not isinstance(provider, trace.TracerProvider):
            raise wrong_type("tracer_provider", "an OpenTelemetry TracerProvider", provider)
        self._tracer = provider.get_tracer("quorumq")

    def producer(self, connection: Connection, topic: str, **options: Any) -> Producer:
        return _TracedProducer(self, connection, topic, **options)

    def transaction(self, *arguments: Any, **options: Any) -> Transaction:
        return _TracedTransaction(self, *arguments, **options)

    def start_send(self, destination: str, headers: Headers) -> tuple[trace.Span, _HeaderPairs]:
        """Returns the span of a record, and its headers with the trace context."""
        headers = header_pairs(headers)
        given = _text_headers(headers)
        links = _links(propagate.extract(given, context.Context())) if given else []
        has_context = bool(links) or "traceparent" in given
        # Only the span whose context travels with the record is a PRODUCER span.
        kind = trace.SpanKind.CLIENT if has_context else trace.SpanKind.PRODUCER
        span = self.start("send", destination, kind, {}, links=links)
        return span, headers if has_context else _with_context(headers, given, span)

    def held_records(self, subscription: str) -> Callable[[RecordSettler, int, int], HeldRecords]:
        """Returns what a consumer of this subscription calls instead of HeldRecords."""
        return partial(_TracedRecords, self, subscription)

    def in_current_context[A, R](self, function: Callable[[A], R]) -> Callable[[A], R]:
        """Returns a function that runs under the caller's span on whichever thread calls it."""
        current = context.get_current()

        def call(argument: A) -> R:
            token = context.attach(current)
            try:
                return function(argument)
            finally:
                context.detach(token)

        return call

    async def receive(
        self, topic: str, subscription: str, pulling: Awaitable[list[PulledRecord]]
    ) -> list[PulledRecord]:
        """Awaits a pull in a span that links to the producer of each record."""
        attributes: _Attributes = {"messaging.destination.subscription.name": subscription}
        span = self.start("receive", topic, trace.SpanKind.CLIENT, attributes)
        try:
            pulled = await pulling
            span.set_attribute("messaging.batch.message_count", len(pulled))
            for one in pulled:
                for link in _links(context_of(one.record)):
                    span.add_link(link.context, _position(one.record.partition, one.record.offset))
            return pulled
        except Exception as error:
            _record_failure(span, error)
            raise
        finally:
            span.end()

    def start(
        self,
        operation: str,
        topic: str,
        kind: trace.SpanKind,
        attributes: _Attributes,
        *,
        links: Sequence[trace.Link] = (),
        parent: context.Context | None = None,
    ) -> trace.Span:
        common: _Attributes = {
            # The conventions have renamed this attribute, and most back ends know only the old one.
            "messaging.system": "quorumq",
            "messaging.system.name": "quorumq",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": topic,
        }
        return self._tracer.start_span(
            f"{operation} {topic}", parent, kind, common | attributes, links
        )


class _TracedProducer(Producer):
    """Gives each record a span that lasts until the record is acknowledged or fails."""

    def __init__(
        self, spans: MessagingSpans, connection: Connection, topic: str, **options: Any
    ) -> None:
        super().__init__(connection, topic, **options)
        self._spans = spans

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
        span, headers = self._spans.start_send(self.topic, headers)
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
            _record_failure(span, error)
            span.end()
            raise
        if span.is_recording():
            # Unlike add_done_callback, this also runs if the event loop stops right afterwards.
            future.batch.waiters.append(partial(_end_send, span, future))
        return future


def _end_send(span: trace.Span, future: RecordFuture) -> None:
    try:
        outcome = future._peek()
        if isinstance(outcome, QuorumqError):
            _record_failure(span, outcome)
        else:
            span.set_attributes(_position(outcome.partition, outcome.offset))
        span.end()
    except Exception:
        # The batch's other waiters must be woken even if a span processor is broken.
        _log.exception("ending a span failed")


class _TracedTransaction(Transaction):
    """Gives each record a span that lasts until the transaction has an outcome."""

    def __init__(self, spans: MessagingSpans, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._spans = spans
        self._open_spans: list[trace.Span] = []

    def send(self, topic: str, value: Value, *, headers: Headers = (), **options: Any) -> None:
        self._trace(topic, headers, partial(super().send, topic, value, **options))

    def publish(
        self, exchange: str, value: Value, *, headers: Headers = (), **options: Any
    ) -> None:
        destination = exchange or options.get("routing_key", "")
        self._trace(destination, headers, partial(super().publish, exchange, value, **options))

    def _trace(self, destination: str, headers: Headers, send: Callable[..., None]) -> None:
        span, headers = self._spans.start_send(destination, headers)
        try:
            send(headers=headers)
        except Exception as error:
            _record_failure(span, error)
            span.end()
            raise
        if span.is_recording():
            self._open_spans.append(span)

    def _report_outcome(self, error: QuorumqError | None) -> None:
        spans, self._open_spans = self._open_spans, []
        try:
            for span in spans:
                if self.id:
                    span.set_attribute("messaging.quorumq.transaction.id", self.id)
                if error is not None:
                    _record_failure(span, error)
                span.end()
        except Exception:
            _log.exception("ending a span failed")


class _TracedRecords(HeldRecords):
    """Creates a span for `record.process()`, and notes in it why the record is not acknowledged."""

    __slots__ = ("open_spans", "spans", "subscription")

    def __init__(
        self,
        spans: MessagingSpans,
        subscription: str,
        settler: RecordSettler,
        partition: int,
        lease_id: int,
    ) -> None:
        super().__init__(settler, partition, lease_id)
        self.spans = spans
        self.subscription = subscription
        self.open_spans: dict[int, trace.Span] = {}  # by offset

    def processing(self, record: ConsumedRecord) -> Processing:  # type: ignore[override]
        return _TracedProcessing(record, self)

    def settle(self, record: ConsumedRecord, state: int, action: Action) -> None:
        span = self.open_spans.pop(record.offset, None)  # Only the first settlement counts.
        if span is not None and self.states[record.offset - self.first_offset] == HELD:
            name = str(action.WhichOneof("action"))
            span.set_attribute("messaging.quorumq.settlement", name)
            if name != "release":
                span.set_attribute("error.type", name)
                span.set_status(trace.StatusCode.ERROR, getattr(action, name).reason)
        super().settle(record, state, action)


class _TracedProcessing(Processing):
    __slots__ = ("_held", "_span", "_token")

    _span: trace.Span
    _token: Token[context.Context]

    def __init__(self, record: ConsumedRecord, held: _TracedRecords) -> None:
        super().__init__(record)
        self._held = held

    async def __aenter__(self) -> ConsumedRecord:
        return self.__enter__()

    def __enter__(self) -> ConsumedRecord:
        record, held = self._record, self._held
        headers, enclosing = _text_headers(record.headers), trace.get_current_span()
        parent = propagate.extract(headers, context.get_current())
        links = _links(propagate.extract(headers, context.Context()))
        if enclosing.get_span_context().is_valid:
            # The program chose this parent, so the producer is only linked.
            parent = trace.set_span_in_context(enclosing, parent)
        attributes: _Attributes = {
            "messaging.destination.subscription.name": held.subscription,
            "messaging.quorumq.delivery_count": record.delivery_count,
            **_position(record.partition, record.offset),
        }
        self._span = held.open_spans[record.offset] = held.spans.start(
            "process", record.topic, trace.SpanKind.CONSUMER, attributes, links=links, parent=parent
        )
        self._token = context.attach(trace.set_span_in_context(self._span, parent))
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
            self._held.open_spans.pop(self._record.offset, None)
            if isinstance(error, Exception):
                _record_failure(self._span, error)
            context.detach(self._token)
            self._span.end()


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


def _record_failure(span: trace.Span, error: Exception) -> None:
    name = type(error).__qualname__
    if type(error).__module__ != "builtins":
        name = f"{type(error).__module__}.{name}"
    span.set_attribute("error.type", name)
    span.set_status(trace.StatusCode.ERROR, f"{type(error).__name__}: {error}")
    span.record_exception(error)
