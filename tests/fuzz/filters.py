"""Fuzzes the record filters and subject filters of subscriptions."""

from __future__ import annotations

from functools import cache

from node.base.filters.cel import FILTER_BYTES_MAX, FilterError, record_filter, stored_form
from node.base.filters.subjects import SubjectTrie, matches_subject
from quorumq.v1 import records_pb2 as pb
from tests.fuzz.target import FuzzTarget

# Header `a` has every type with values of the right and of a wrong size, including a NaN.
_RECORDS = [pb.Record(), pb.Record(key=b"eu-7", headers=[pb.Header(name="a")])] + [
    pb.Record(key=b"", headers=[pb.Header(name="a", type=kind, value=value)])
    for kind, _ in pb.HeaderType.items()
    for value in (b"\0", b"\1", b"\xff" * 8)
]
_FILTERS = (
    'headers.a == "order" && (key.startsWith("eu-") || headers["retry-count"] > 3)',
    "has(headers.a) && !headers.a",
    "!headers.a == false || !headers['a'] in [true, false]",
    r'key in ["a\n", null, -1.5] || headers.a.contains("\"") || !(key.endsWith("7"))',
    "headers.a <= 1 || headers.a != true",
)
_TOKENS = "key headers.a headers['a'] has( in true false null && || == != <= >= ! ( ) [ ] , \\ -1.5"


def check_record_filter(data: bytes) -> bool:
    """A filter must be refused at a position within it, or be decidable for every record."""
    expression = data[:FILTER_BYTES_MAX].decode(errors="ignore")
    try:
        original = record_filter(expression)
        stored = stored_form(expression)
    except FilterError as error:
        position = error.position
    else:
        results = [original(record) for record in _RECORDS]
        assert all(isinstance(result, bool) for result in results)
        _check_stored_form(stored)
        return True
    assert 1 <= position <= len(expression) + 1
    return False


def _check_stored_form(stored: str) -> None:
    try:
        matches = record_filter(stored)
    except FilterError as error:
        failure = str(error)
    else:
        assert all(isinstance(matches(record), bool) for record in _RECORDS)
        assert stored_form(stored) == stored
        return
    assert "brackets" in failure, "only the nesting limit may refuse a respelled filter"


def check_subject_filter(data: bytes) -> bool:
    """The first line is a subject and the others are patterns, which are removed one by one."""
    subject, *patterns = data[:200].decode(errors="ignore").split("\n")
    patterns = [pattern for pattern in patterns if pattern]
    trie = SubjectTrie()
    for pattern in patterns:
        trie.add(pattern)
    words = subject.split(".") if subject else []
    matching = {pattern for pattern in patterns if _matches(pattern.split("."), words)}
    assert {pattern for pattern in patterns if matches_subject(pattern, subject)} == matching
    nodes = 1 + sum(pattern.count(".") + 1 for pattern in patterns)
    while patterns:
        found, steps = trie.match(subject)
        assert found is None or sorted(found) == sorted(matching.intersection(patterns))
        assert steps <= nodes * len(words)
        trie.remove(patterns.pop(0))
    assert trie.match(subject) == ([], min(1, len(words)))
    return bool(matching)


def _matches(pattern: list[str], words: list[str]) -> bool:
    """Implements the definition of a match directly."""

    @cache
    def rest_matches(at: int, word: int) -> bool:
        if at == len(pattern):
            return word == len(words)
        has_word = word < len(words)
        if pattern[at] == "#":
            return rest_matches(at + 1, word) or (has_word and rest_matches(at, word + 1))
        return has_word and pattern[at] in ("*", words[word]) and rest_matches(at + 1, word + 1)

    return rest_matches(0, 0)


RECORD_FILTER = FuzzTarget(
    check_record_filter,
    lambda: [expression.encode() for expression in _FILTERS],
    words=_TOKENS.encode().split(),
)
SUBJECT_FILTER = FuzzTarget(
    check_subject_filter,
    lambda: [b"a.b.c\na.b.c\na.*.c\n#\na.#\na.#\n#.b.#.#\n*", b"\n#.#\n*", b"a..*\na.*.#\n.."],
    words=[b".#", b".*", b".a", b"\n"],
)
