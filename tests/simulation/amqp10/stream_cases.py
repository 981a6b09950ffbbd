"""Lists filters with the messages that they select. The parity tests confirm each on RabbitMQ."""

from uuid import UUID

from node.protocols.amqp10.codec import Described, Float, Symbol, Timestamp, UByte, UInt, ULong
from node.protocols.amqp10.sections import Header
from tests.simulation.amqp10.client import message

MESSAGES = [
    message(
        "a",
        header=Header(priority=7),
        annotations={"x-stream-filter-value": "eu"},
        application={"n": UByte(1), "s": "apple", "b": True, "unit price": Float(2.5)},
        subject="order.paid",
        message_id=ULong(5),
        creation_time=1_000,
    ),
    message(
        "b",
        annotations={"x-stream-filter-value": "us"},
        application={"n": -7, "s": "50%_ü", "b": False, "raw": b"\xff\x00"},
        subject="&order",
        correlation_id=UUID(int=9),
        content_type="text/plain",
        group_sequence=3,
    ),
    message("c", application={"n": "1", "s": Symbol("it's"), "b": 1}),
    message("d"),
]
INVALID = None  # The filter is not applied.


def _rabbitmq(name, value):
    return {Symbol(f"rabbitmq:{name}"): Described(Symbol(f"rabbitmq:{name}"), value)}


def offset(value):
    return _rabbitmq("stream-offset-spec", value)


def sql(text):
    return offset("first") | {Symbol("sql-filter"): Described(ULong(0x120), text)}


def _values(given):
    return offset("first") | _rabbitmq("stream-filter", given)


def _properties(**fields):
    named = {Symbol(name.replace("_", "-")): value for name, value in fields.items()}
    return offset("first") | {Symbol("p"): Described(Symbol("amqp:properties-filter"), named)}


def _application(**fields):
    return offset("first") | {Symbol("a"): Described(ULong(0x174), fields)}


_SQL = {
    "n = 1": "a",
    "n != 1": "bc",
    "NOT n = 1.0 AND NOT b": "b",
    "n / 2 = -3.5 AND n % 2 = -1 AND -n = 1 + 2 * 3": "b",
    "NOT n / 0 = 1": "",
    "NOT n > 0": "bc",
    "b": "a",
    "b = 1": "c",
    "b OR n IS NULL": "ad",
    "a.raw IS NOT NULL AND raw = 0xFF00": "b",
    "s > 'apple'": "c",
    "s IN (\"it's\", 'apple', 3)": "ac",
    "n NOT IN (0 + 1, missing)": "bc",
    "s LIKE '!50!%!__' ESCAPE '!'": "b",
    "n NOT LIKE '2%'": "c",
    "[unit price] * 2 >= 0.5E1": "a",
    "h.priority = 4": "bcd",
    "properties.subject LIKE 'order.%' AND p.creation_time < UTC()": "a",
    "p.content_type = 'text/plain' OR p.message_id = 5": "ab",
    **dict.fromkeys(("", "n = 1 and b", "n BETWEEN 1 AND 2", "n = NULL", "1 < n < 3"), INVALID),
    **dict.fromkeys(("h.ttl = 1", "date = 1", "s LIKE 'a!' ESCAPE '!'", "- -n = 1"), INVALID),
    "b" + " OR b" * 99: "a",
    "b" + " OR b" * 100: INVALID,
}
CASES = [
    ({}, ""),
    (offset(Symbol("first")), "abcd"),
    (offset("last"), "d"),
    (offset(ULong(2)), "cd"),
    (offset("1h"), "abcd"),
    (offset(Timestamp(1_000)), "abcd"),
    (offset(Timestamp(2**42)), ""),
    (_values("us"), "b"),
    (_values(["eu", "uk"]) | _rabbitmq("stream-match-unfiltered", True), "acd"),
    (_properties(subject="&p:order", message_id=ULong(5)), "a"),
    (_properties(subject="&&order", correlation_id=UUID(int=9), group_sequence=UInt(3)), "b"),
    (_properties(subject="&s:paid") | _application(n=-7), ""),
    (_properties(subject="&x:"), INVALID),
    (_properties(unknown="a"), INVALID),
    (_application(n=1.0, s="&s:ple"), "a"),
    (_application(b=True), "a"),
    (_application(raw=None), "b"),
    (_application(), INVALID),
    *((sql(text), selected) for text, selected in _SQL.items()),
]
