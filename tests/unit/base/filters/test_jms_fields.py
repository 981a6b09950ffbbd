"""Tests how JMS messages are stored in records, and how selectors see records of any protocol."""

from __future__ import annotations

from dataclasses import replace

import pytest

from node.api.records import BatchLimits, encode_batch
from node.base.filters.java_values import JavaByte, JavaChar, JavaFloat, JavaInt, JavaShort
from node.base.filters.jms_fields import (
    JMS_PROTOCOL,
    JmsFields,
    _details_in,
    read_fields,
    selector_lookup,
    write_fields,
)
from node.base.filters.records import record_predicate
from node.base.filters.selector import compile_selector
from node.base.records.deaths import add_death
from node.base.records.ingest import ingest
from node.v1.jms_record_pb2 import JmsRecordDetails
from quorumq.v1 import records_pb2 as pb
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DEATH_REASON_REJECTED, Death, DeathOrigin

FIELDS = JmsFields(
    message_id="ID:1",
    correlation_id="c",
    type="t",
    reply_to="replies",
    destination="queue://q",
    group_id="g",
    group_sequence=-1,
    priority=7,
    is_persistent=False,
    timestamp_ms=1_000,
    expires_at_ms=2_000,
    properties={
        **{"byte": JavaByte(-1), "short": JavaShort(2), "int": JavaInt(3), "long": 4},
        **{"float": JavaFloat(0.5), "double": 0.1, "char": JavaChar("c"), "text": "5\ud800"},
        **{"bool": True, "bytes": b"text", "null": None, "digits": "12"},
    },
    adapter_data=b"\x00",
)


def stored(fields: JmsFields) -> pb.Record:
    """Returns the record after the broker has accepted it."""
    record = pb.Record()
    write_fields(record, fields)
    ingest(encode_batch([record]), BatchLimits(), has_producer=False)
    return pb.Record.FromString(record.SerializeToString())


def selects(text: str, record: pb.Record, delivery_count: int = 1) -> bool:
    return compile_selector(text).matches(selector_lookup(record, delivery_count))


def test_a_message_comes_back_with_its_java_types() -> None:
    read = read_fields(stored(FIELDS))
    assert read == FIELDS
    assert list(map(type, read.properties.values())) == list(map(type, FIELDS.properties.values()))
    assert read_fields(stored(JmsFields())) == JmsFields()


def test_the_stored_format_does_not_change() -> None:
    record = stored(replace(FIELDS, properties={"n": JavaInt(3)}))
    assert (record.key, record.priority, record.expires_at_ms) == (b"g", 7, 2_000)
    assert [(header.name, header.type, header.value) for header in record.headers] == [
        ("n", pb.HEADER_TYPE_INT64, (3).to_bytes(8)),
        ("message-id", pb.HEADER_TYPE_STRING, b"ID:1"),
        ("correlation-id", pb.HEADER_TYPE_STRING, b"c"),
        ("type", pb.HEADER_TYPE_STRING, b"t"),
        ("reply-to", pb.HEADER_TYPE_STRING, b"replies"),
    ]
    assert record.protocol_data == b'\x05\x08\x07\x10\x01\x18\x01"\tqueue://q(\x0f2\x02InB\x01\x00'


def test_selectors_see_the_jms_headers() -> None:
    assert selects(
        "JMSMessageID = 'ID:1' AND JMSCorrelationID = 'c' AND JMSType = 't' AND JMSPriority = 7"
        " AND JMSReplyTo = 'queue://replies' AND JMSDestination = 'queue://q'"
        " AND JMSXGroupID = 'g' AND JMSXGroupSeq = -1 AND JMSDeliveryMode = 'NON_PERSISTENT'"
        " AND JMSTimestamp = 1000 AND JMSExpiration = 2000 AND NOT JMSRedelivered",
        stored(FIELDS),
    )
    assert selects("JMSRedelivered AND JMSXDeliveryCount = 3", stored(FIELDS), delivery_count=3)


@pytest.mark.parametrize("jms_type", [None, "header"])
@pytest.mark.parametrize("properties", [{}, {"type": "property"}])
def test_the_property_type_is_not_jms_type(jms_type: str | None, properties: dict) -> None:
    fields = JmsFields(type=jms_type, properties=properties)
    lookup = selector_lookup(stored(fields))
    assert read_fields(stored(fields)) == fields
    assert (lookup("JMSType"), lookup("type")) == (jms_type, properties.get("type"))


def test_properties_that_cannot_be_headers_are_kept_and_selectable() -> None:
    names = ["quorumq-x", "", "n" * 201, "JMSType", *(f"p{n}" for n in range(1_100))]
    fields = JmsFields(properties=dict.fromkeys(names, JavaInt(1)))
    assert read_fields(stored(fields)) == fields
    assert selects('"quorumq-x" = 1 AND p1099 = 1 AND JMSType IS NULL', stored(fields))


def test_a_dead_letter_is_selectable_by_its_latest_cause() -> None:
    record = stored(FIELDS)
    assert selects("dlqDeliveryFailureCause IS NULL", record)
    add_death(record, Death(reason=DEATH_REASON_REJECTED), DeathOrigin(reason="poison"))
    assert selects("dlqDeliveryFailureCause = 'poison'", record)
    add_death(record, Death(reason=DEATH_REASON_EXPIRED))
    assert selects("dlqDeliveryFailureCause LIKE '%Expired%'", record)


def test_text_compares_as_a_number_only_if_another_protocol_sent_it() -> None:
    record = stored(FIELDS)
    assert not selects("digits > 9", record)
    assert selects("digits > 9 AND int = 3 AND bool", pb.Record(headers=record.headers))


def test_a_record_of_another_protocol_has_jms_fields() -> None:
    pairs = [("type", b"t"), ("correlation-id", b"c"), ("a", b"1"), ("a", b"2"), ("b", b"\xff")]
    headers = [pb.Header(name=name, value=value) for name, value in pairs]
    record = pb.Record(key=b"k\xff", headers=headers, priority=200, timestamp_ms=5, ttl_ms=10)
    assert not _details_in(record.protocol_data)
    assert read_fields(record) == JmsFields(
        correlation_id="c",
        type="t",
        group_id="k\\xff",
        priority=9,
        timestamp_ms=5,
        expires_at_ms=15,
        properties={"type": "t", "a": "1", "b": b"\xff"},
    )
    assert selects("JMSType = type AND JMSCorrelationID = 'c' AND a = 1", record)


def test_protocol_data_that_is_damaged_or_contradicts_the_record_is_ignored() -> None:
    record = stored(JmsFields(properties={"a": 300, "b": "text", "c": 1e300}))
    details = JmsRecordDetails(narrow_types=["Ba", "Cb", "Fc", "Id", ""], well_known_headers=255)
    for data in (b"\xff", details.SerializeToString()):
        record.protocol_data = JMS_PROTOCOL + data
        properties = read_fields(record).properties
        assert properties == {"a": 300, "b": "text", "c": 1e300}
        assert list(map(type, properties.values())) == [int, str, float]


def test_a_subscription_wants_what_matches_both_its_filter_and_its_selector() -> None:
    def wants(cel_filter: str, selector: str) -> bool | None:
        predicate = record_predicate(cel_filter, selector)
        return predicate and predicate(stored(FIELDS))

    assert wants("", "") is None
    assert all([wants("key == 'g'", ""), wants("", "long = 4"), wants("key == 'g'", "long = 4")])
    assert not any([wants("key == 'h'", "long = 4"), wants("key == 'g'", "long = 5")])


@pytest.mark.parametrize(
    ("header", "sequence"),
    [
        (pb.Header(value=b"-1"), -1),
        (pb.Header(value=b"\x80" + bytes(7), type=pb.HEADER_TYPE_INT64), -(2**31)),
        (pb.Header(value=b"last"), 0),
    ],
)
def test_other_protocols_set_the_group_sequence_by_header(header: pb.Header, sequence: int) -> None:
    header.name = "JMSXGroupSeq"
    record = pb.Record(headers=[header])
    assert selector_lookup(record)("JMSXGroupSeq") == sequence
    assert read_fields(record) == JmsFields(group_sequence=sequence, priority=0)


def test_a_header_names_the_group_of_another_protocols_record() -> None:
    record = pb.Record(key=b"key", headers=[pb.Header(name="JMSXGroupID", value=b"group")])
    fields = read_fields(record)
    assert (fields.group_id, fields.properties) == ("group", {})
    assert compile_selector("JMSXGroupID = 'group'").matches(selector_lookup(record))
