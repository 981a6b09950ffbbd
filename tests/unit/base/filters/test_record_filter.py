"""Which records the `filter` of a subscription wants, and what is told of one that is wrong."""

from __future__ import annotations

import pytest

from node.base.filters.cel import FilterError, record_filter, stored_form
from node.base.work.steps import completed
from quorumq.records import HeaderValue, encoded_header
from quorumq.v1 import records_pb2 as pb

HEADERS: dict[str, HeaderValue | None] = {
    "type": "order",
    "raw": b"order",
    "retry-count": 3,
    "price": 9.5,
    "urgent": True,
    "nothing": None,
    "quote": 'a"b\n',
}


def record(key: bytes | None = b"eu-7") -> pb.Record:
    headers = [encoded_header(header) for header in HEADERS.items()]
    again = encoded_header(("type", "second"))
    return pb.Record(key=key, headers=[*headers, again])


@pytest.mark.parametrize(
    "expression",
    [
        'headers.type == "order" && key.startsWith("eu-")',
        "headers.raw == 'order'",
        'headers["retry-count"] > 2 && headers["retry-count"] <= 3 && headers.price >= 9.5',
        'headers.type != "invoice"',
        'headers.type in ["invoice", "order"]',
        "headers.urgent",
        "headers.urgent == true && headers.urgent != 1",
        "headers.nothing == null && has(headers.nothing) && key != null",
        'headers.quote == "a\\"b\\n"',
        'key.endsWith("7") && key.contains("u-") && key < "eu-8"',
        # What is said of an absent header is open, and some answers do not depend on it.
        'headers.absent == "x" || headers.type == "order"',
        '!(headers.absent == "x" && headers.type == "invoice")',
        "!has(headers.absent)",
        # && binds more strongly than ||.
        'headers.type == "order" || headers.type == "x" && headers.type == "y"',
        '!(headers.type == "x") && (headers.urgent || headers.urgent)',
    ],
)
def test_wanted(expression: str) -> None:
    assert record_filter(expression)(record())


@pytest.mark.parametrize(
    "expression",
    [
        'headers.type == "second"',
        'headers.absent == "x"',
        'headers.absent != "x"',
        'headers.absent != "x" || headers.type == "x"',
        '!(headers.absent == "x")',
        'headers.type > 3 || !(headers.type > 3) || headers.urgent.contains("x")',
        "headers.type",
        '!headers.urgent || key == ""',
        'headers["retry-count"] == true || headers.urgent == 1',
    ],
)
def test_not_wanted(expression: str) -> None:
    assert not record_filter(expression)(record())


def test_a_header_that_is_not_what_its_type_says_decides_nothing() -> None:
    """Nodes store it, and a queue must go on behind it."""
    for value in (b"", b"abc", bytes(9)):
        header = pb.Header(name="n", value=value, type=pb.HEADER_TYPE_INT64)
        odd = pb.Record(headers=[header])
        assert not record_filter("headers.n == 0")(odd)
        assert not record_filter("headers.n != 0")(odd)


def test_a_record_without_key() -> None:
    assert record_filter("key == null")(record(None))
    assert not record_filter('key.startsWith("")')(record(None))
    assert not record_filter('!key.startsWith("")')(record(None))


@pytest.mark.parametrize(
    ("expression", "position", "told"),
    [
        ("", 1, "found the end"),
        ('headers.type = "x"', 14, "'='"),
        ('headers.type == order && key == ""', 17, "found order"),
        ('key == "a" key', 12, "expected &&, || or the end"),
        ('key == "a', 8, "does not end"),
        ('subject == "a"', 1, "found subject"),
        ('(key == "a"', 12, "expected ), found the end"),
        ('key.matches("a")', 5, "startsWith"),
        ("key.startsWith(1)", 16, "a text"),
        ("headers[1] == 2", 9, "in quotes"),
        (r'key == "a\x"', 10, r"\x"),
        ("(" * 500 + 'key == ""' + ")" * 500, 21, "more than 20"),
        ("!" * 900 + "headers.a", 21, "more than 20"),
        ('key == "a"\u00a0', 11, "xa0"),
        ("key in []", 9, "found ]"),
    ],
)
def test_an_error_tells_where(expression: str, position: int, told: str) -> None:
    with pytest.raises(FilterError) as caught:
        record_filter(expression)
    assert caught.value.position == position
    assert told in str(caught.value)


@pytest.mark.parametrize(
    ("expression", "stored"),
    [
        ("!headers.a == true", "!headers.a"),
        ('! headers["é"] != true && key == "!key == 1"', 'headers["é"] && key == "!key == 1"'),
        ("!headers.a < true || !headers.b > false", "headers.a || !headers.b"),
        ("!headers.a in [true, false]", "(headers.a || !headers.a)"),
        ("!!!headers.a > true", "!!(headers.a && !headers.a)"),
        ('!!key == "a"', '!!key == "a"'),
        ('!(key == "a") && !key.contains("b")', '!(key == "a") && !key.contains("b")'),
    ],
)
def test_negation_binds_tighter_than_comparison_in_new_filters(
    expression: str, stored: str
) -> None:
    assert stored_form(expression) == stored
    assert stored_form(stored) == stored


@pytest.mark.parametrize(
    "comparison", ['headers.a == "x"', "headers.a > 3", 'headers.a in ["x"]', "key != null"]
)
def test_a_new_filter_cannot_compare_a_negation_with_another_type(comparison: str) -> None:
    with pytest.raises(FilterError) as caught:
        stored_form(f"headers.b && !{comparison}")
    assert caught.value.position == 14
    assert str(caught.value).endswith(f"write !({comparison})")


@pytest.mark.parametrize(
    "expression",
    [
        '!headers.type == "invoice"',
        "!headers.type == true",
        "headers.urgent > 0 && headers.price > true",
        'has(headers["retry-count"])',
        "!has(headers.in)",
        "headers.price < 9223372036854775808",
        "headers.quote == 'a\"b\n'",
    ],
)
def test_stored_filters_keep_their_meaning_where_cel_differs(expression: str) -> None:
    assert record_filter(expression)(record())


@pytest.mark.parametrize("at", [None, 0, (256 << 10) - 1, 256 << 10, 1 << 20])
def test_a_long_text_is_searched_in_steps(at):
    key = bytearray(b"a" * (1 << 20))
    if at is not None:
        key[at:at] = b"bc"
    passes, long = record_filter('key.contains("x") || key.contains("bc")'), record(bytes(key))
    assert completed(passes.steps(long)) is passes(long) is (at is not None)
    assert len(list(passes.steps(long))) > 4
