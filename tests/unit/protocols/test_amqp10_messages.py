"""Checks that no publisher can store a message that consumers are unable to decode."""

import pytest

from node.api.records import WireProtocol
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.records import record_of
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_table
from node.protocols.amqp10.codec import DEPTH_MAX, VALUES_MAX, Encoded, encode
from node.protocols.amqp10.conversion import stored
from node.protocols.amqp10.conversion.jms import ORIGIN_BYTES, to_jms
from node.protocols.amqp10.errors import DecodeError
from node.protocols.amqp10.messages import envelope_of, outgoing
from node.protocols.amqp10.sections import Section, parse_message, section
from quorumq.v1.records_pb2 import Record
from tests.fuzz.amqp10 import check_message
from tests.simulation.amqp10.client import message


def nested(depth):
    return [nested(depth - 1)] if depth else []


def basic_record(properties, body=b""):
    return Record(value=body, protocol_data=WireProtocol.AMQP.value + join_properties(properties))


def records_with(body):
    """Returns a record for each way in which an encoded body can be stored."""
    envelope = envelope_of(body)
    envelope.record.value = envelope.value
    queue = Destination(Kind.QUEUE, "q")
    return [
        envelope.record,
        record_of(to_jms(body, envelope.message, queue, bytes(ORIGIN_BYTES), 1), queue),
        basic_record({BasicProperty.TYPE: b"amqp-1.0"}, body),
        Record(value=b"copy", protocol_data=stored.data_with_body(body, envelope.message)),
    ]


@pytest.mark.parametrize(
    "body",
    [
        "005377 a1 01 ff",
        "005377 a3 02 c3a9",
        "005377 c0 02 01 ff",
        "005377 c1 02 01 40",
        "005377 d0 00000004 7fffffff",
        "005377 f0 00000005 7fffffff 71",
        "005376 45 005376 c0 04 01 a101ff",
    ],
)
def test_a_malformed_body_is_delivered_as_data(body):
    for record in records_with(bytes.fromhex(body)):
        got = parse_message(outgoing(record))
        assert (got.body_kind, got.value()) == (Section.DATA, record.value)


def test_a_valid_body_beyond_the_limits_of_the_decoder_is_unchanged():
    with_list_as_key = Encoded.fromhex("c1 03 02 45 40")
    for value in ([None] * (VALUES_MAX + 1), nested(DEPTH_MAX + 1), with_list_as_key):
        body = section(Section.VALUE, value)
        for record in records_with(body):
            assert outgoing(record).endswith(body)
            assert parse_message(outgoing(record)).body_kind is Section.VALUE


def test_converted_symbols_are_ascii():
    table = encode_table({"x-é": {"größe": True}})[4:]  # without its length
    record = basic_record({BasicProperty.HEADERS: table, BasicProperty.CONTENT_TYPE: "é".encode()})
    got = parse_message(outgoing(record))
    assert got.properties.content_type == r"\xe9"
    assert encode(got.annotations[r"x-\xe9"]) == encode({"größe": True})


def test_a_published_symbol_must_be_ascii():
    with pytest.raises(DecodeError, match="symbol is not ASCII"):
        envelope_of(message(annotations={"x-ab": 1}).replace(b"ab", "é".encode()))


def test_the_deepest_annotation_leaves_a_valid_table():
    assert check_message(message(annotations={"x-deep": nested(DEPTH_MAX - 1)}))
