"""Fuzzes JMS selectors, and the reading of JMS fields from records that anyone may have written."""

from __future__ import annotations

import math
from typing import Any

from google.protobuf.message import DecodeError

from node.base.filters.java_values import JavaByte, JavaChar, JavaFloat, JavaInt, PropertyValue
from node.base.filters.jms_fields import JmsFields, read_fields, selector_lookup, write_fields
from node.base.filters.selector import SelectorError, compile_selector
from node.base.filters.selector.amqp_sql import compile_sql
from quorumq.v1 import records_pb2 as pb
from tests.fuzz.target import FuzzTarget

_VALUES: list[PropertyValue] = [None, True, "", "1.5", "a\ud800", b"\xff", 0, -(2**63), math.nan]
_VALUES += [1e308, JavaByte(-128), JavaInt(2**31 - 1), JavaFloat(0.5), JavaChar("c")]
_SELECTORS = (
    "a = 'it''s' OR NOT (b <> 1.5e3) AND JMSPriority >= 0x4 -- comment\n",
    "a NOT BETWEEN -b AND 017 * (b % 2L) / .5 /* comment */",
    "convert_string_expressions:a > 1 OR TRUE = b OR 1.5 < a",
    "hyphenated_props:content-type IN ('a', 'b') OR \"a\" IS NOT NULL",
    "a + b LIKE '%1_!%%5' ESCAPE '!' OR b OR -9223372036854775808 = a - b",
)
_TOKENS = "a b NOT AND OR BETWEEN LIKE ESCAPE IN IS NULL TRUE XPATH <> <= ( ) ' % _ /* */ -- 1e999"
_JMS_NAMES = ("MessageID", "CorrelationID", "Type", "XGroupID", "XGroupSeq", "Priority")


def _jms_record(a: PropertyValue, b: PropertyValue) -> pb.Record:
    record = pb.Record()
    properties = {"a": a, "b": b, "type": a, "quorumq-a": b}
    write_fields(record, JmsFields(message_id="m", type="t", group_id="g", properties=properties))
    return record


_RECORDS = [_jms_record(a, _VALUES[at * 3 % len(_VALUES)]) for at, a in enumerate(_VALUES)]
_RECORDS += [pb.Record(headers=record.headers) for record in _RECORDS]
_LOOKUPS = [selector_lookup(record) for record in _RECORDS]


def check_selector(data: bytes) -> bool:
    """A selector must be refused at a position within it, or be decidable for every record."""
    text = data.decode(errors="ignore")
    try:
        selector = compile_selector(text)
    except SelectorError as error:
        position = error.position
    else:
        assert all(isinstance(selector.matches(lookup), bool) for lookup in _LOOKUPS)
        return True
    assert 1 <= position <= len(text) + 1
    return False


def check_sql(data: bytes) -> bool:
    """An SQL filter of AMQP 1.0 must be refused, or be decidable for values of every type."""
    try:
        selector = compile_sql(data.decode(errors="ignore"))
    except SelectorError:
        return False
    for value in (None, True, 0, 2**64, math.nan, "a\udc80"):

        def lookup(_name: str, value: Any = value) -> Any:
            return value

        assert isinstance(selector.matches(lookup), bool)
    return True


def check_record(data: bytes) -> bool:
    """A selector must see the values that a JMS consumer receives."""
    try:
        record = pb.Record.FromString(data)
    except DecodeError:
        return False
    fields, lookup = read_fields(record), selector_lookup(record)
    headers = (fields.message_id, fields.correlation_id, fields.type, fields.group_id)
    selected = [lookup(f"JMS{name}") for name in _JMS_NAMES]
    assert selected == [*headers, fields.group_sequence, fields.priority]
    for name in ("a", "b", "quorumq-a"):
        assert repr(lookup(name)) == repr(fields.properties.get(name))
    for text in _SELECTORS:
        assert isinstance(compile_selector(text).matches(lookup), bool)
    return True


SELECTOR = FuzzTarget(
    check_selector, lambda: [text.encode() for text in _SELECTORS], words=_TOKENS.encode().split()
)
_SQL = b"NOT a % 2 != -1.5E3 / UTC() OR p.to LIKE '%!_' ESCAPE '!' AND [b c] IN (0xFF, TRUE)"
SQL = FuzzTarget(check_sql, lambda: [_SQL], words=[*_SQL.split(), *_TOKENS.encode().split()])
RECORD = FuzzTarget(
    check_record, lambda: [record.SerializeToString() for record in _RECORDS], is_protobuf=True
)
