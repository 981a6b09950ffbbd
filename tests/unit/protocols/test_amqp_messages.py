"""Tests the mapping from published messages to records, and from records to deliveries."""

from datetime import UTC, datetime

import pika
import pytest

from node.base.records.batches import batch_of
from node.base.records.deaths import add_death
from node.base.records.ingest import BatchLimits, ingest
from node.protocols.amqp.envelopes import open_envelope
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.messages import outgoing
from node.protocols.amqp.options import FRAME_BYTES_MAX
from quorumq.v1 import records_pb2 as pb
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DEATH_REASON_REJECTED, Death

METHOD = b"\x00\x3c\x00\x28\x00\x00\x04shop\x09order.new\x00"


def raw(**properties):
    return b"".join(pika.BasicProperties(**properties).encode())


def opened(properties, method=METHOD, reply_address=None):
    return open_envelope(method, properties, user="ann", reply_address=lambda: reply_address)


def record_of(properties):
    envelope = opened(properties)
    ingest(batch_of([envelope.record_fields]), BatchLimits(), has_producer=False)
    return pb.Record.FromString(envelope.record_fields)


def received(record, **options):
    return pika.BasicProperties().decode(outgoing(record, **options).properties)


def test_other_protocols_see_the_key_and_scalar_headers():
    headers = {"x-key": "k", "n": 3, "nested": {"a": 1}, "type": "own", "quorumq-x": "1", "": "e"}
    properties = raw(headers=headers, type="t", content_type="a/b", priority=200, expiration="0")
    record = record_of(properties)
    assert (record.key, record.subject, record.priority, record.ttl_ms) == (
        b"k",
        "order.new",
        200,
        1,
    )
    assert [(header.name, header.type, header.value) for header in record.headers] == [
        ("n", pb.HEADER_TYPE_INT64, (3).to_bytes(8)),
        ("type", pb.HEADER_TYPE_STRING, b"own"),
        ("content-type", pb.HEADER_TYPE_STRING, b"a/b"),
    ]
    assert outgoing(record).properties == properties


@pytest.mark.parametrize(
    "properties",
    [
        raw(headers={f"h{n}": n for n in range(3_000)}, timestamp=2**63),
        raw(headers={b"\xff": 1, "n" * 255: 2, "x-quorumq-exchange": "forged"}, app_id=b"\xfe"),
        raw(headers={}, expiration="315360000000"),
        b"\x20\x00\x00\x00\x00\x0b\x01ab\x01\x01af\x7f\xc0\x00\x01",
    ],
    ids=["many headers", "odd names", "ten years", "repeated name and NaN"],
)
def test_unusual_properties_come_back_byte_for_byte(properties):
    assert outgoing(record_of(properties))[:2] == (b"\x00\x09order.new", properties)


def test_bcc_routes_but_is_hidden():
    envelope = opened(raw(headers={"CC": ["a", 1], "BCC": ["b"], "z": 1}))
    assert envelope.routing_keys == ("order.new", "a", "b")
    assert envelope.properties == raw(headers={"CC": ["a", 1], "z": 1})


def test_a_direct_reply_address_replaces_the_pseudo_queue():
    envelope = opened(
        raw(reply_to="amq.rabbitmq.reply-to"), reply_address="amq.rabbitmq.reply-to.x"
    )
    assert envelope.properties == raw(reply_to="amq.rabbitmq.reply-to.x")


@pytest.mark.parametrize(
    ("method", "properties", "code"),
    [
        (METHOD, raw(user_id="bob"), 406),
        (METHOD, raw(expiration="soon"), 406),
        (METHOD, raw(expiration="-1"), 406),
        (METHOD, raw(expiration="9" * 200), 406),
        (METHOD, raw(headers={"CC": "a"}), 406),
        (METHOD, raw(reply_to="amq.rabbitmq.reply-to"), 406),
        (METHOD.replace(b".", b"\xff"), raw(), 406),
        (METHOD[:-1] + b"\x02", raw(), 540),
        (METHOD[:-1], raw(), 501),
        (METHOD, b"\x20\x00\x00\x00\x00\x03\x01a?", 501),
    ],
)
def test_invalid_messages_are_refused(method, properties, code):
    with pytest.raises(AmqpError) as refused:
        opened(properties, method)
    assert refused.value.code == code


def test_deaths_replace_the_expiration_and_a_publishers_own_history():
    record = record_of(raw(headers={"own": 1, "x-death": ["old"]}, expiration="0"))
    add_death(record, Death(queue="wait", reason=DEATH_REASON_EXPIRED, first_at_ms=5_000))
    for _ in range(2):
        add_death(record, Death(queue="work", reason=DEATH_REASON_REJECTED, exchange="x"))
    properties = received(record, delivery_count=3)
    last, first = properties.headers.pop("x-death")
    assert (last["queue"], last["reason"], last["count"]) == ("work", "rejected", 2)
    assert (first["original-expiration"], first["time"]) == ("0", datetime.fromtimestamp(5, UTC))
    assert properties.expiration is None
    assert properties.headers == {
        "own": 1,
        "x-delivery-count": 2,
        "x-first-death-exchange": "",
        "x-first-death-queue": "wait",
        "x-first-death-reason": "expired",
        "x-last-death-exchange": "x",
        "x-last-death-queue": "work",
        "x-last-death-reason": "rejected",
    }


@pytest.mark.parametrize("protocol_data", [b"", b"\x01sqs", b"\x03\x20\x00damaged"])
def test_records_of_other_producers_become_valid_messages(protocol_data):
    record = pb.Record(key=b"k", value=b"body", priority=4, protocol_data=protocol_data)
    record.headers.add(name="content-type", value=b"a/b")
    record.headers.add(name="user-id", value=b"root")
    record.headers.add(name="huge", value=bytes(FRAME_BYTES_MAX))
    record.headers.add(name="n", value=(7).to_bytes(8), type=pb.HEADER_TYPE_INT64)
    assert received(record) == pika.BasicProperties(
        "a/b", headers={"x-key": "k", "user-id": "root", "n": 7}, delivery_mode=2, priority=4
    )
    assert outgoing(record, queue="jobs").address == b"\x00\x04jobs"
    record.subject = "é" * 500
    assert outgoing(record).address == b"\x00\xfe" + ("é" * 127).encode()
