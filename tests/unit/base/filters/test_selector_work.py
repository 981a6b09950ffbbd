"""Checks the algorithms that selectors use for long texts."""

import re
from random import Random
from weakref import WeakValueDictionary

import pytest

from node.base.filters import selector
from node.base.filters.java_values import UntypedText
from node.base.filters.jms_fields import HALVES_MAX, JMS_PROTOCOL, _details_in, read_fields
from node.base.filters.selector import SelectorError, admit_selector, compile_selector
from node.base.filters.selector.like import LikePattern
from node.base.filters.selector.operations import TEXT_CHARACTERS_MAX, compare
from quorumq.v1.records_pb2 import Record


@pytest.mark.parametrize("letters", ["ab", "aá\u0161\U00010061"])
def test_searches_in_long_texts_agree_with_regular_expressions(letters):
    random, results = Random(1), set()
    for _ in range(300):
        text = "".join(random.choices(letters, k=random.choice([40, 600])))
        pieces = []
        for start in sorted(random.sample(range(len(text)), 2)):
            piece = text[start : start + random.choice([5, 20, 60])]
            pieces.append("".join(random.choices([one, "_", "a"], [20, 6, 1])[0] for one in piece))
        pattern = f"%{'%'.join(pieces)}%"
        expected = re.search(".*".join(pieces).replace("_", "."), text) is not None
        assert LikePattern(pattern, None).matches(text) == expected, (pattern, text)
        results.add(expected)
    assert results == {False, True}


def test_long_texts_are_ordered_by_their_utf_16_units():
    random = Random(1)
    for _ in range(300):
        start = "".join(random.choices("a😀", k=random.randrange(300)))
        left, right = (
            start + "".join(random.choices("a\uffff😀", k=random.randrange(3))) for _ in "lr"
        )
        one, other = left.encode("utf-16-be"), right.encode("utf-16-be")
        assert compare(left, right, False) == (one > other) - (one < other)


def test_texts_beyond_the_limit_are_still_compared_for_equality():
    text = "a" * TEXT_CHARACTERS_MAX
    values = {"a": text + "a", "b": UntypedText(text + "a"), "c": text + "c"}
    assert compile_selector("a = b AND a <> c AND b = a AND c <> b").matches(values.get)


def test_large_selectors_are_refused_while_too_many_are_in_use(monkeypatch):
    monkeypatch.setattr(selector, "NODE_OPERANDS_MAX", 500)
    monkeypatch.setattr(selector, "_in_use", WeakValueDictionary())
    texts = [" OR ".join([f"limit{n} = 1"] * 100) for n in range(3)]
    kept = [admit_selector(text) for text in texts[:2]]
    for _ in range(2):
        with pytest.raises(SelectorError, match="500 operands in all"):
            admit_selector(texts[2])
    assert admit_selector(texts[0]) is kept[0]
    assert admit_selector("small = 1").matches(lambda _: 1)
    kept.pop()
    assert admit_selector(texts[2]).matches(lambda _: 1)


def test_values_that_are_costly_to_decode_stay_binary():
    record, half = Record(), b"\xed\xa0\xbd"
    record.headers.add(name="few", value=half * HALVES_MAX)
    record.headers.add(name="many", value=half * (HALVES_MAX + 1))
    expected = {"few": "\ud83d" * HALVES_MAX, "many": half * (HALVES_MAX + 1)}
    assert read_fields(record).properties == expected


def test_protocol_data_with_more_fields_than_any_adapter_writes_is_ignored():
    assert _details_in(JMS_PROTOCOL + b"\x32\x01I" * 20_000)
    assert not _details_in(JMS_PROTOCOL + b"\x32\x01I" * 30_000)
