"""Tests the filters of searches, which read JSON bodies."""

import json

import pytest

from node.base.filters.cel import (
    BodyTooLarge,
    FilterError,
    record_filter,
    search_filter,
    stored_form,
)
from node.base.filters.json_body import DOCUMENT_BYTES_MAX
from node.base.work.steps import completed
from quorumq.v1.records_pb2 import Record

ORDER = {
    "customer": {"id": 7, "name": "Zoë", "phone": None},
    "items": [{"sku": "a-1", "price": 9.5}],
    "paid": True,
    "contains": 1,
    "a.b": {"größe": 2},
    "note": "x" * 300 + "urgent",
}


def verdict(expression, body):
    """Returns None if neither the expression nor its negation matches."""
    record = Record(key=b"k", value=body)
    results = []
    for text in (expression, f"!({expression})"):
        wanted = search_filter(text)
        results.append(wanted(record))
        assert completed(wanted.steps(record)) == results[-1]
    return {(True, False): True, (False, True): False, (False, False): None}[tuple(results)]


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("body.customer.id == 7", True),
        ("body.customer.id == 7.0", True),
        ("body.customer.id != 7", False),
        ("body.customer.id in [1, 'a', 7]", True),
        ("body.customer.id in [1, 'a']", False),
        ("body.customer.name == 'Zoë' && key == 'k'", True),
        ("body.customer.name.startsWith('Zo')", True),
        ("body.note.contains('urgent')", True),
        ("body.items[0].price > 9", True),
        ("body['a.b']['größe'] == 2", True),
        ("body.contains == 1", True),
        ("body.paid", True),
        ("!body.paid == false", True),
        ("body.customer.phone == null", True),
        ("body.customer.phone != '1'", True),
        ("body.customer != null", True),
        ("has(body.customer.phone)", True),
        ("has(body.customer.email)", False),
        ("has(body.items[1])", False),
        ("has(body.seller.id)", None),
        ("body.seller == 7", None),
        ("body.seller == null", None),
        ("body.items[1].price > 9", None),
        ("body.items.price > 9", None),
        ("body[0] == 1", None),
        ("body.customer.name[0] == 'Z'", None),
        ("body.customer.id == '7'", None),
        ("body.customer.id in ['7']", None),
        ("body.customer == 7", None),
        ("body.paid == 1", None),
        ("body.items.contains('a')", None),
    ],
)
def test_a_field_decides_only_if_it_exists_and_has_the_constants_type(expression, expected):
    assert verdict(expression, json.dumps(ORDER).encode()) is expected


@pytest.mark.parametrize(
    "body",
    [None, b"", b"7", b'"id"', b"\xff\x00", b'{"id": 1', b'{"id": "\xff"}', b"[" * 100_000],
    ids=lambda body: repr(body)[:20],
)
@pytest.mark.parametrize("expression", ["body.id == 7", "has(body.id)", "body[0] == null"])
def test_no_test_of_a_body_that_is_not_json_matches(expression, body):
    assert verdict(expression, body) is None


@pytest.mark.parametrize(
    "body",
    [
        b'\xef\xbb\xbf{"id": 7}',
        b'\r\n {"id": 7}\n',
        b'{"id": 7, "ratio": NaN, "far": 1e999}',
        b'{"id": 7, "cut": "\\ud83d"}',
        b'{"\\u0069d": 7}',
        b'{"id": 7, "deep": %b}' % (b"[" * 1_000 + b"]" * 1_000),
    ],
    ids=lambda body: repr(body)[:20],
)
def test_what_common_encoders_write_is_json(body):
    assert verdict("body.id == 7", body) is True


def test_the_arguments_of_a_celery_task_are_found_by_index():
    body = b'[[41, "eu"], {"order": 7}, {"callbacks": null}]'
    assert verdict("body[0][0] == 41 && body[1].order == 7", body) is True


@pytest.mark.parametrize("number", [2**53 + 1, 2**63 + 1, 2**64 + 1, -(2**63) - 1, 10**40 + 1])
def test_large_integers_are_exact(number):
    body = b'{"id": %d}' % number
    assert verdict(f"body.id == {number}", body) is True
    assert verdict(f"body.id == {number - 1}", body) is False


@pytest.mark.parametrize("filling", ["x" * DOCUMENT_BYTES_MAX, [[]] * 200_000], ids=type)
def test_a_node_reports_a_body_that_only_the_command_line_parses(filling):
    record = Record(key=b"k", value=json.dumps({"id": 7, "filling": filling}).encode())
    assert search_filter("body.id == 7")(record)
    with pytest.raises(BodyTooLarge):
        completed(search_filter("body.id == 7").steps(record))
    assert not completed(search_filter("body.id == 7 && key == 'other'").steps(record))
    assert not completed(search_filter("body.id == 7").steps(Record(value=bytes(2 << 20))))


@pytest.mark.parametrize("compile_filter", [record_filter, stored_form])
@pytest.mark.parametrize("expression", ["body.id == 7", "key == 'a' || !has(body.id)"])
def test_a_stored_filter_cannot_read_the_body(compile_filter, expression):
    with pytest.raises(FilterError, match="only a search can read the body"):
        compile_filter(expression)


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("body == 'a'", "body needs a field"),
        ("body.contains('a')", "body needs a field"),
        ("body[-1] == 1", "an index from 0"),
        ("body[1.5] == 1", "an index from 0"),
        ("body. == 1", "the field's name"),
        ("body.items.size() == 1", "startsWith, endsWith or contains"),
        ("!body.id == 7", "binds tighter"),
        ("value.id == 7", "key, headers, body"),
    ],
)
def test_mistakes_are_explained(expression, message):
    with pytest.raises(FilterError, match=message):
        search_filter(expression)
