"""The client accepts the types that callers have, and names the argument that it rejects."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from types import MappingProxyType
from typing import Any, get_args, get_type_hints

import pytest

import quorumq
from quorumq import Client, RecordOptions, blocking, errors
from quorumq.arguments import milliseconds
from quorumq.testing import MemoryBroker

MINUTE = timedelta(minutes=1)
INSTANT = timedelta(milliseconds=1)


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with MemoryBroker() as broker, await broker.connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_topic("other")
        await client.admin.create_subscription("t", "q", kind="queue", dead_letter_topic="other")
        yield client


def test_public_tuples_keep_their_fields() -> None:
    """Programs unpack these tuples, so new information must be added as properties."""
    fields = (
        "topic partition offset key value headers timestamp_ms append_time_ms subject priority"
        " dedup_id deliver_at_ms expires_at_ms"
    )
    for kind, expected in (
        (quorumq.Record, fields),
        (quorumq.ConsumedRecord, f"{fields} delivery_count failed_attempts held"),
        (quorumq.PulledRecord, "record receipt delivery_count failed_attempts"),
        (quorumq.RecordMetadata, "topic partition offset append_time_ms duplicate"),
        (quorumq.Header, "name value type"),
    ):
        assert " ".join(kind._fields) == expected


async def test_headers_as_mappings(client: Client) -> None:
    headers: dict[str, Any] = {"id": "é", "n": 1, "raw": b"\xff", "ok": True, "none": None}
    await client.send("t", b"", headers=MappingProxyType(headers))
    await client.send("t", b"", headers=[("a", 1), ("a", 2)])
    first, second = [record async for record in client.reader("t", follow=False)]
    assert list(first.header_map.items()) == list(headers.items())
    assert (second.header_map, len(second.headers)) == ({"a": 2}, 2)

    record = await anext(client.consumer("t", "q"))
    record.dead_letter(headers={"why": "test"})
    letter = await anext(client.reader("other"))
    assert letter.header_map.items() >= (headers | {"why": "test"}).items()


async def test_requests_and_replies_take_mappings(client: Client) -> None:
    async def respond() -> None:
        request = await anext(client.consumer("t", "q"))
        await client.reply(request, b"", headers={"echo": request.header_map["id"]})

    asking = client.request("t", b"", reply_topic="other", headers={"id": 7}, timeout_ms=MINUTE)
    reply, _ = await asyncio.gather(asking, respond())
    assert reply.header_map["echo"] == 7


def test_every_duration_parameter_is_declared_to_take_a_timedelta() -> None:
    public: list[Any] = [quorumq.connect, blocking.connect]
    for kind in (Client, quorumq.Admin, quorumq.Consumer, quorumq.ConsumedRecord):
        public += [f for n, f in vars(kind).items() if inspect.isfunction(f) and n[0] != "_"]
    for function in public:
        for name, hint in get_type_hints(function).items():
            if name.endswith("_ms") and name != "timestamp_ms":
                assert timedelta in get_args(hint), (function, name)


def test_a_short_duration_does_not_become_unlimited() -> None:
    assert milliseconds("ttl_ms", timedelta(microseconds=1)) == milliseconds("ttl_ms", 0.1) == 1
    assert milliseconds("ttl_ms", timedelta()) == 0


async def test_timedeltas_in_settings_and_records(client: Client) -> None:
    client.admin.timeout_ms = MINUTE
    topic = await client.admin.create_topic("u", retention_ms=timedelta(days=7))
    assert topic.config.retention_ms == 604_800_000
    queue = await client.admin.create_subscription("u", "q", kind="queue", lease_ms=MINUTE)
    assert queue.config.lease_ms == 60_000
    async with client.producer(
        "u", linger_ms=INSTANT, delivery_timeout_ms=MINUTE, open_timeout_ms=MINUTE
    ) as producer:
        producer.send(b"", options=RecordOptions(delay_ms=MINUTE, ttl_ms=2 * MINUTE))
    record = await anext(client.reader("u", timeout_ms=MINUTE))
    assert record.deliver_at_ms - record.append_time_ms == 60_000
    assert record.expires_at_ms - record.append_time_ms == 120_000
    with pytest.raises(errors.RequestTimeout, match="within 1 ms"):
        await client.request("t", b"", reply_topic="other", timeout_ms=INSTANT)


async def test_timedeltas_in_consuming(client: Client) -> None:
    await client.send("t", b"")
    (pulled,) = await client.pull("t", "q", wait_ms=MINUTE, lease_ms=MINUTE, timeout_ms=MINUTE)
    await client.settle([pulled.receipt], "retry", delay_ms=INSTANT, timeout_ms=MINUTE)
    consumer = client.consumer(
        "t", "q", lease_ms=MINUTE, max_processing_ms=MINUTE, session_timeout_ms=MINUTE
    )
    (record,) = await consumer.getmany(timeout_ms=MINUTE)
    assert record.delivery_count == 2
    record.extend(MINUTE)
    record.retry(delay_ms=MINUTE)
    await record.settled()
    assert await consumer.getmany(timeout_ms=INSTANT) == []
    await consumer.close(timeout_ms=MINUTE)


WRONG_CALLS: list[tuple[str, Callable[[Any], Any]]] = [
    ("value", lambda c: c.send("t", object())),
    ("key", lambda c: c.send("t", b"", key=7)),
    ("topic", lambda c: c.send(7, b"")),
    ("partition", lambda c: c.send("t", b"", partition="0")),
    ("timestamp_ms", lambda c: c.send("t", b"", timestamp_ms=1.5)),
    ("dedup_id", lambda c: c.send("t", b"", dedup_id=7)),
    ("options", lambda c: c.send("t", b"", options={"priority": 1})),
    ("priority", lambda c: c.send("t", b"", options=RecordOptions(priority=c))),
    ("ttl_ms", lambda c: c.send("t", b"", options=RecordOptions(ttl_ms=c))),
    ("headers", lambda c: c.send("t", b"", headers="a=b")),
    ("each item of headers", lambda c: c.send("t", b"", headers=("ab", "cd"))),
    ("each name in headers", lambda c: c.send("t", b"", headers={1: 2})),
    ("headers['a']", lambda c: c.send("t", b"", headers={"a": [1]})),
    ("linger_ms", lambda c: c.producer("t", linger_ms="5ms")),
    ("in_flight_max", lambda c: c.producer("t", in_flight_max="5")),
    ("partitions", lambda c: c.reader("t", partitions=0)),
    ("max_records", lambda c: c.reader("t").getmany("5")),
    ("subscription", lambda c: c.consumer("t", 7)),
    ("on_assigned", lambda c: c.consumer("t", "q", on_assigned=asyncio.sleep)),
    ("handler", lambda c: c.consumer("t", "q").run(None)),
    ("concurrency", lambda c: c.consumer("t", "q").run(asyncio.sleep, concurrency="2")),
    ("max_records", lambda c: c.pull("t", "q", "5")),
    ("receipts", lambda c: c.settle("receipt")),
    ("receipts", lambda c: c.settle([7])),
    ("request", lambda c: c.reply(b"", b"")),
    ("partitions", lambda c: c.admin.create_topic("u", partitions="3")),
    ("retention_ms", lambda c: c.admin.alter_topic("t", retention_ms="7d")),
    ("kind", lambda c: c.admin.create_subscription("t", "r", kind=[])),
    ("dedup_ids", lambda c: c.admin.cancel_records("t", "q", dedup_ids="123")),
    ("queries", lambda c: c.admin.list_offsets("t", [0])),
    ("key", lambda c: anext(c.admin.browse_records("t", "q", key="text"))),
    ("servers", lambda c: quorumq.connect(c)),
]


@pytest.mark.parametrize(("name", "call"), WRONG_CALLS)
async def test_a_type_error_names_the_argument(
    client: Client, name: str, call: Callable[[Any], Any]
) -> None:
    with pytest.raises(TypeError, match=f"^{re.escape(name)} must be "):
        await call(client)


async def test_an_async_error_handler_is_awaited(client: Client) -> None:
    await client.send("t", b"")
    consumer = client.consumer("t", "q")
    reported = []

    async def fail(_record: object) -> None:
        consumer.stop()
        raise KeyError

    async def on_error(_record: object, error: Exception) -> None:
        reported.append(type(error))

    await consumer.run(fail, on_error=on_error)
    assert reported == [KeyError]
