"""Tests the codecs of field tables and properties against pika's."""

from datetime import UTC, datetime
from decimal import Decimal

import pika
import pika.data
import pytest

from node.protocols.amqp import tables
from node.protocols.amqp.properties import BasicProperty, join_properties, split_properties
from node.protocols.amqp.tables import EpochSeconds, MalformedTable, decode_table, encode_table

COMMON = {
    "text": "grüß",
    "blob": b"\xff\x00",
    "yes": True,
    "small": -7,
    "large": 2**40,
    "price": Decimal("12.34"),
    "nothing": None,
    "list": [1, "two", {"three": []}],
}


def test_pika_and_we_read_each_others_tables():
    moment = datetime.fromtimestamp(1_700_000_000, UTC)
    pieces = []
    pika.data.encode_table(pieces, {**COMMON, "time": moment})
    ours = tables.decode_table(b"".join(pieces)[4:])
    assert ours == {**COMMON, "time": 1_700_000_000}
    assert type(ours["time"]) is EpochSeconds
    assert pika.data.decode_table(encode_table(ours), 0)[0] == {**COMMON, "time": moment}


@pytest.mark.parametrize(
    ("encoded", "value"),
    [
        (b"b\xff", -1),
        (b"B\xff", 255),
        (b"s\xff\xfe", -2),
        (b"u\xff\xfe", 65_534),
        (b"i\xff\xff\xff\xff", 2**32 - 1),
        (b"f\x3f\xc0\x00\x00", 1.5),
        (b"d\x3f\xf8" + bytes(6), 1.5),
        (b"S\x00\x00\x00\x01\xff", b"\xff"),
    ],
)
def test_field_types_follow_rabbitmq(encoded, value):
    assert decode_table(b"\x01a" + encoded + b"\x01aV") == {"a": value}


def test_a_table_that_ends_inside_a_field_is_refused():
    fields = [tables.encode_fields({name: value}) for name, value in COMMON.items()]
    for field in fields:
        for size in range(1, len(field)):
            with pytest.raises(MalformedTable):
                decode_table(field[:size])


def test_a_field_cannot_reach_beyond_its_nested_table():
    with pytest.raises(MalformedTable):
        decode_table(b"\x01aF\x00\x00\x00\x03\x01bI" + b"\x02xyV")


def test_nesting_and_the_number_of_values_are_limited():
    table = {}
    for _ in range(tables.NESTING_MAX - 1):
        table = {"a": table}
    assert decode_table(tables.encode_fields(table)) == table
    with pytest.raises(MalformedTable, match="nested"):
        decode_table(tables.encode_fields({"a": table}))
    with pytest.raises(MalformedTable, match="values"):
        decode_table(tables.encode_fields({"a": [None] * tables.VALUES_MAX}))


def test_properties_are_split_and_joined_without_a_change():
    properties = pika.BasicProperties(
        "text/plain", "", COMMON, 2, 200, "id", "back", "5", "m", 99, "t", "guest", "app", "c"
    )
    raw = b"".join(properties.encode())
    values = split_properties(raw)
    assert list(values) == list(BasicProperty)
    assert (values[BasicProperty.PRIORITY], values[BasicProperty.APP_ID]) == (b"\xc8", b"app")
    assert join_properties(values) == raw
    for damaged in (*(raw[:size] for size in range(len(raw))), raw + b"\x00", b"\x00\x01"):
        with pytest.raises(MalformedTable):
            split_properties(damaged)
