"""Checks the client's spans with the real SDK against real nodes."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
import pytest_asyncio
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.semconv._incubating.attributes import messaging_attributes
from opentelemetry.trace import SpanKind, StatusCode

import quorumq
from quorumq.errors import NotFound, QuorumqError, TopicNotFound
from quorumq.otel import context_of
from quorumq.v1 import records_pb2

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture
def cluster(single_node):
    return single_node


class RecordedSpans:
    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = self.provider.get_tracer("application")

    def named(self, prefix):
        return [span for span in self.exporter.get_finished_spans() if span.name.startswith(prefix)]


@pytest.fixture
def spans():
    return RecordedSpans()


@pytest_asyncio.fixture(loop_scope="session")
async def traced(cluster, spans):
    async with quorumq.connect(cluster.servers, tracer_provider=spans.provider) as client:
        await client.admin.create_topic("jobs")
        await client.admin.create_subscription("jobs", "workers", kind="queue")
        yield client


def linked(span):
    return [link.context.span_id for link in span.links]


async def test_the_context_survives_a_retry_a_dead_letter_and_a_redrive(traced, spans):
    await traced.admin.create_topic("failed")
    await traced.admin.alter_subscription(
        "jobs", "workers", dead_letter_topic="failed", retry_delay_ms=1
    )
    remote = trace.SpanContext(
        7, 8, True, trace.TraceFlags(1), trace.TraceState([("vendor", "value")])
    )
    incoming = trace.set_span_in_context(trace.NonRecordingSpan(remote))
    token = context.attach(baggage.set_baggage("tenant", "acme", incoming))
    await traced.send("jobs", b"job", headers={"kind": "invoice"})
    context.detach(token)
    tenants = []

    async def handle(record):
        tenants.append(baggage.get_baggage("tenant"))
        spans.tracer.start_span("query").end()
        if len(tenants) == 1:
            raise KeyError("customer")
        if len(tenants) == 2:
            record.dead_letter(reason="no such customer")
        else:
            consumer.stop()

    async with traced.consumer("jobs", "workers") as consumer, asyncio.TaskGroup() as tasks:
        tasks.create_task(consumer.run(handle, on_error=lambda *_: None))
        async with traced.reader("failed") as reader:
            (letter,) = await reader.getmany(1)
        await traced.admin.redrive("failed")

    (send,) = spans.named("send jobs")
    assert (send.kind, send.parent.span_id) == (SpanKind.PRODUCER, 8)
    assert [header.name for header in letter.headers[:3]] == ["kind", "traceparent", "tracestate"]
    in_letter = trace.get_current_span(context_of(letter)).get_span_context()
    assert in_letter.span_id == send.context.span_id
    raised, given_up, done = processed = spans.named("process jobs")
    for span, query in zip(processed, spans.named("query"), strict=True):
        assert (span.kind, span.context.trace_id) == (SpanKind.CONSUMER, 7)
        assert [span.parent.span_id] == linked(span) == [send.context.span_id]
        assert span.context.trace_state["vendor"] == "value"
        assert query.parent.span_id == span.context.span_id
    assert tenants == ["acme"] * 3
    assert raised.attributes["error.type"] == "KeyError"
    assert raised.attributes["messaging.quorumq.settlement"] == "retry"
    assert [event.name for event in raised.events] == ["exception"]
    assert given_up.attributes["messaging.quorumq.settlement"] == "dead_letter"
    assert given_up.attributes["messaging.quorumq.delivery_count"] == 2
    assert given_up.status.description == "no such customer"
    statuses = [span.status.status_code for span in processed]
    assert statuses == [StatusCode.ERROR, StatusCode.ERROR, StatusCode.UNSET]
    assert "error.type" not in done.attributes
    assert send.attributes["messaging.message.id"] == raised.attributes["messaging.message.id"]
    conventional = {name for name in vars(messaging_attributes).values() if isinstance(name, str)}
    assert {*send.attributes, *done.attributes} - conventional == {
        "messaging.quorumq.delivery_count"
    }


async def test_the_callers_headers_are_never_replaced(traced, spans):
    given = [
        [("traceparent", TRACEPARENT)],
        [("TraceParent", TRACEPARENT.encode())],
        [("traceparent", 17)],
        [(f"header-{number}", number) for number in range(1000)],
    ]
    for headers in given:
        await traced.send("jobs", b"job", headers=headers)
    stored = [record.headers async for record in traced.reader("jobs", follow=False)]
    assert [[header[:2] for header in headers] for headers in stored] == given
    sends = spans.named("send jobs")
    assert [linked(span) for span in sends] == [[0xB7AD6B7169203331]] * 2 + [[]] * 2
    assert sends[0].kind == SpanKind.CLIENT
    async with traced.consumer("jobs", "workers") as consumer:
        for _ in given:
            async with (await anext(consumer)).process():
                pass
    parents = [span.parent and span.parent.span_id for span in spans.named("process")]
    assert parents == [0xB7AD6B7169203331] * 2 + [None] * 2


async def test_an_enclosing_span_stays_the_parent(traced, spans):
    await traced.admin.create_subscription("jobs", "audit", kind="stream")
    await traced.send("jobs", b"job")
    async with traced.consumer("jobs", "audit") as consumer:
        record = await anext(consumer)
        with spans.tracer.start_as_current_span("batch") as batch:
            async with record.process():
                record.ack()
                record.retry(reason="ignored after the acknowledgement")
            assert trace.get_current_span() is batch
    (process,) = spans.named("process")
    assert process.parent.span_id == batch.get_span_context().span_id
    assert linked(process) == [spans.named("send")[0].context.span_id]
    assert process.attributes["messaging.destination.subscription.name"] == "audit"
    assert process.status.status_code == StatusCode.UNSET


async def test_a_failed_send_is_recorded_and_still_raised_by_flush(traced, spans):
    producer = await traced.producer("jobs").start()
    with pytest.raises(TypeError, match="each item of headers"):
        producer.send(b"job", headers=["name"])
    await traced.admin.delete_topic("jobs")
    producer.send(b"job")
    with pytest.raises(QuorumqError) as raised:
        await producer.flush()
    assert [span.attributes["error.type"] for span in spans.named("send")] == [
        "quorumq.arguments.ArgumentTypeError",
        f"quorumq.errors.{raised.typename}",
    ]


async def test_spans_have_their_offsets_after_a_batch_is_split(traced, spans):
    async with traced.producer("jobs") as producer:
        await traced.admin.alter_topic("jobs", record_bytes_max=2000, batch_bytes_max=2000)
        for _ in range(7):
            producer.send(bytes(800))
    ids = [span.attributes["messaging.message.id"] for span in spans.named("send")]
    assert ids == [f"0:{offset}" for offset in range(7)]


async def test_a_pull_links_to_its_producers(traced, spans):
    await traced.send("jobs", b"job")
    await traced.pull("jobs", "workers", wait_ms=10_000)
    with pytest.raises(TopicNotFound):
        await traced.pull("missing", "workers")
    pulled, failed = spans.named("receive")
    assert linked(pulled) == [spans.named("send")[0].context.span_id]
    assert pulled.attributes["messaging.batch.message_count"] == 1
    assert failed.attributes["error.type"] == "quorumq.errors.TopicNotFound"


@pytest.mark.usefixtures("traced")
async def test_the_blocking_client_carries_the_context_between_threads(cluster, spans):
    def main():
        def handle(record):
            spans.tracer.start_span("query").end()
            if record.delivery_count == 1:
                raise ValueError("again")
            consumer.stop()

        with quorumq.blocking.connect(cluster.servers, tracer_provider=spans.provider) as client:
            client.admin.alter_subscription("jobs", "workers", retry_delay_ms=1)
            with client.producer("jobs") as producer, spans.tracer.start_as_current_span("request"):
                producer.send(b"for the handler")
            with client.consumer("jobs", "workers") as consumer:
                consumer.run(handle, concurrency=2, on_error=lambda *_: None)
            client.send("jobs", b"for the loop")
            with client.consumer("jobs", "workers") as consumer, next(iter(consumer)).process():
                spans.tracer.start_span("query").end()

    await asyncio.to_thread(main)
    first, second = spans.named("send")
    assert first.parent.span_id == spans.named("request")[0].context.span_id
    assert second.parent is None
    processed = spans.named("process")
    assert [span.parent.span_id for span in processed] == [
        send.context.span_id for send in (first, first, second)
    ]
    assert [span.attributes.get("error.type") for span in processed] == ["ValueError", None, None]
    assert [span.parent.span_id for span in spans.named("query")] == [
        span.context.span_id for span in processed
    ]


async def test_a_broken_processor_does_not_stop_the_producer(traced, spans, caplog):
    class BrokenProcessor(SpanProcessor):
        def on_end(self, span):
            raise RuntimeError("broken")

    spans.provider.add_span_processor(BrokenProcessor())
    assert (await traced.send("jobs", b"job")).offset == 0
    assert "RuntimeError: broken" in caplog.text


async def test_the_decision_not_to_sample_reaches_the_consumer(cluster):
    provider = TracerProvider(ALWAYS_OFF, shutdown_on_exit=False)
    async with quorumq.connect(cluster.servers, tracer_provider=provider) as client:
        await client.admin.create_topic("jobs")
        await client.send("jobs", b"job")
        record = await client.admin.get_record("jobs", 0, 0)
    carried = trace.get_current_span(context_of(record)).get_span_context()
    assert carried.is_valid
    assert not carried.trace_flags.sampled


async def test_tracing_is_off_and_not_imported_by_default(cluster):
    program = """if True:
        import sys, quorumq
        with quorumq.blocking.connect(sys.argv[1]) as client:
            client.admin.create_topic("jobs")
            client.admin.create_subscription("jobs", "workers", kind="queue")
            client.send("jobs", b"job")
            with next(iter(client.consumer("jobs", "workers"))).process() as record:
                print(record.headers, "opentelemetry" in sys.modules)
    """
    assert (
        subprocess.check_output([sys.executable, "-c", program, cluster.servers]) == b"() False\n"
    )


async def test_a_wrong_provider_is_named():
    with pytest.raises(TypeError, match="tracer_provider"):
        quorumq.connect("127.0.0.1:1", tracer_provider=True)


@pytest.mark.longer
async def test_a_transaction_continues_the_trace_and_shows_its_outcome(cluster, traced, spans):
    await traced.routing.declare_queue("emails")
    await traced.send("jobs", b"job")
    job = await anext(traced.consumer("jobs", "workers"))
    async with job.process(), traced.transaction() as tx:
        tx.ack(job)
        tx.publish("", b"done", routing_key="emails")
        assert not spans.named("send emails")
    (sent,), (processed,) = spans.named("send emails"), spans.named("process")
    assert sent.parent.span_id == processed.context.span_id
    assert sent.attributes["messaging.quorumq.transaction.id"] == tx.id
    (email,) = await traced.pull("emails", "queue", wait_ms=30_000)
    carried = trace.get_current_span(context_of(email.record)).get_span_context()
    assert carried.span_id == sent.context.span_id

    def abort_in_a_thread():
        client = quorumq.blocking.connect(cluster.servers, tracer_provider=spans.provider)
        with client, spans.tracer.start_as_current_span("request"), client.transaction() as tx:
            tx.send("emails", b"never")
            tx.abort()

    await asyncio.to_thread(abort_in_a_thread)
    (_, aborted), (request,) = spans.named("send emails"), spans.named("request")
    assert aborted.attributes["error.type"] == "quorumq.errors.TransactionAborted"
    assert aborted.parent.span_id == request.context.span_id


async def test_publishing_has_a_span_for_each_record(traced, spans):
    await traced.routing.declare_queue("emails")
    await traced.routing.bind("amq.fanout", queue="emails")
    record = records_pb2.Record(value=b"twice")
    await traced.routing.publish_many("amq.fanout", [record, record])
    await traced.routing.publish("", b"direct", routing_key="emails")
    with pytest.raises(NotFound):
        await traced.routing.publish("missing", b"never")

    *sent, failed = spans.named("send")
    assert [span.name for span in sent] == ["send amq.fanout", "send amq.fanout", "send emails"]
    assert (failed.name, failed.status.is_ok) == ("send missing", False)
    stored = [context_of(one) async for one in traced.reader("emails", follow=False)]
    carried = [trace.get_current_span(one).get_span_context().span_id for one in stored]
    assert carried == [span.context.span_id for span in sent]
    assert not record.headers


async def test_metrics_alone_count_each_record_once_and_add_no_headers(cluster, spans):
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    async with quorumq.connect(cluster.servers, meter_provider=provider) as client:
        await client.admin.create_topic("jobs")
        await client.admin.create_subscription("jobs", "workers", kind="queue")
        with spans.tracer.start_as_current_span("request"):
            async with client.producer("jobs") as producer:
                for _ in range(5):
                    producer.send(b"job")
        await client.pull("jobs", "workers", wait_ms=10_000)
        async with client.consumer("jobs", "workers", window_records=10) as consumer:
            # The last record is prefetched and released, and so does not count.
            records = [await anext(consumer), *await consumer.getmany(2)]
    assert [record.headers for record in records] == [()] * len(records)
    (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
    points = {metric.name: metric.data.data_points[0] for metric in scope.metrics}
    assert points["messaging.client.sent.messages"].value == 5
    assert points["messaging.client.consumed.messages"].value == 1 + len(records)
    assert points["messaging.client.operation.duration"].explicit_bounds[0] == 0.005
