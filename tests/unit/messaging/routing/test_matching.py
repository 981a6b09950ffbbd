"""Compares the matchers with plain definitions of matching, while bindings come and go."""

import random
import struct
from itertools import count

import pytest

from node.base.rpc.errors import RequestRefused
from node.messaging.routing.arguments import check_match_mode, pairs_of, stored_arguments
from node.messaging.routing.matching import HeadersMatcher, StepBudget, TopicMatcher
from node.store.metadata.routing.model import StoredBinding
from quorumq.v1.records_pb2 import Header

NUMBERS = count(1)


def header(name, value):
    kind, data = "BYTES", value
    if isinstance(value, bool):
        kind, data = "BOOL", bytes([value])
    elif isinstance(value, int):
        kind, data = "INT64", struct.pack(">q", value)
    elif isinstance(value, float):
        kind, data = "DOUBLE", struct.pack(">d", value)
    elif isinstance(value, str):
        kind, data = "STRING", value.encode()
    return Header(name=name, value=data, type=f"HEADER_TYPE_{kind}")


def headers(table):
    return [header(*item) for item in table.items()]


def binding(key="", table=None):
    return StoredBinding(
        number=next(NUMBERS),
        namespace="default",
        source="x",
        destination="q",
        routing_key=key,
        arguments=stored_arguments(headers(table or {})),
    )


def matched(matcher, *arguments):
    steps = matcher.match(*arguments)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def words_match(pattern, words):
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(words_match(pattern[1:], words[n:]) for n in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and words_match(pattern[1:], words[1:])


def test_topic_patterns_match_as_defined():
    rng, matcher, bound = random.Random(1), TopicMatcher(), []

    def draw():
        return ".".join(rng.choices(["a", "b", "", "*", "#"], k=rng.randrange(5)))

    def words(text):
        return text.split(".") if text else []

    for _ in range(600):
        if len(bound) > 40:
            matcher.remove(bound.pop(rng.randrange(len(bound))))
        bound.append(binding(draw()))
        matcher.add(bound[-1])
        keys = [draw(), draw()]
        expected = [
            row.number
            for row in bound
            if any(words_match(words(row.routing_key), words(key)) for key in keys)
        ]
        assert sorted(row.number for row in matched(matcher, keys, StepBudget())) == expected
    for row in bound:
        matcher.remove(row)
    assert not matcher._trie.root.children


def test_a_pattern_full_of_hashes_needs_no_backtracking():
    matcher, row = TopicMatcher(), binding("#.a." * 60 + "b")
    matcher.add(row)
    assert matched(matcher, ["a." * 126 + "c"], StepBudget(15_000)) == []
    assert matched(matcher, ["a." * 126 + "b"], StepBudget(15_000)) == [row]


@pytest.mark.parametrize(
    ("arguments", "table", "matches"),
    [
        ({}, {}, True),
        ({"x-match": "any"}, {"a": 1}, False),
        ({"a": 1, "b": 2}, {"a": 1}, False),
        ({"a": 1, "b": 2}, {"a": 1, "b": 2, "c": 3}, True),
        ({"x-match": "any", "a": 1, "b": 2}, {"b": 2}, True),
        ({"x-match": "any", "a": 1}, {"a": 2}, False),
        ({"x-a": 1}, {}, True),
        ({"x-match": "any", "x-a": 1}, {"x-a": 1}, False),
        ({"x-match": "all-with-x", "x-a": 1}, {}, False),
        ({"x-match": "all-with-x", "x-a": 1}, {"x-a": 1}, True),
        ({"x-match": "any-with-x", "x-a": 1, "b": 2}, {"x-a": 1}, True),
        ({"a": None}, {"a": "anything"}, True),
        ({"a": None}, {}, False),
        ({"a": 1}, {"a": 1.0}, False),
        ({"a": 1}, {"a": True}, False),
        ({"a": 1}, {"a": "1"}, False),
        ({"a": "text"}, {"a": b"text"}, True),
        ({"a": 1.5}, {"a": 1.5}, True),
    ],
)
def test_headers_match_by_mode_and_value(arguments, table, matches):
    matcher, row = HeadersMatcher(), binding(table=arguments)
    matcher.add(row)
    assert (row in matched(matcher, pairs_of(headers(table)))) == matches
    matcher.remove(row)
    assert not matcher._by_pair
    assert not matcher._candidates


def test_arguments_are_unordered_bounded_and_have_a_known_mode():
    assert binding(table={"a": 1, "b": 2}).identity == binding(table={"b": 2, "a": 1}).identity
    with pytest.raises(RequestRefused, match="at most 4096"):
        binding(table={"a": bytes(4_096)})
    for mode in ("some", 1, None):
        with pytest.raises(RequestRefused, match="x-match must be"):
            check_match_mode(binding(table={"x-match": mode}).arguments)
