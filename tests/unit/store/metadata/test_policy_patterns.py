"""Tests the regular expressions of policies."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.store.metadata.policies.patterns import NamePattern

PIECES = [
    "a",
    "b",
    r"\.",
    ".",
    "*",
    "?",
    "+",
    "{0,2}",
    "|",
    "(?:a)",
    "(?!a)",
    "(?<!b)",
    "$",
    "[ab]",
]


@pytest.mark.parametrize(
    ("pattern", "name", "is_match"),
    [
        ("", "anything", True),
        ("dlq", "orders.dlq.eu", True),
        (r"^(?!amq\.).*", "amq.gen-1", False),
        (r"^(?!amq\.).*", "orders", True),
        (r"(?<!\.dlq)$", "orders.dlq", False),
        ("^((?!dlq).)*$", "x" * 1_000, True),
        ("^ab(?#comment)?c", "ac", True),
        (r"^ab\E?c", "ac", True),
        ("(?i)^ORDERS", "orders", True),
        ("^[[:digit:]]+$", "123", True),
        ("^größe$", "größe", True),
        ("(a+)+$", "a" * 999 + "b", False),  # It exceeds the step limit.
    ],
)
def test_matching(pattern, name, is_match):
    assert NamePattern(pattern).occurs_in(name) == is_match


@given(st.lists(st.sampled_from(PIECES), max_size=6), st.text("ab.", max_size=5))
def test_the_literal_start_changes_no_result(pieces, name):
    text = "^" + "".join(pieces)
    try:
        expected, pattern = re.compile(text), NamePattern(text)
    except (re.error, ValueError):
        return
    assert pattern.occurs_in(name) == bool(expected.search(name))


@pytest.mark.parametrize(
    "pattern", ["(", "a)(b", r"(a)\1", "(?R)", "(*LIMIT_MATCH=9)", "a" * 1_001]
)
def test_refusals(pattern):
    with pytest.raises(ValueError, match=r"^(is|has) "):
        NamePattern(pattern)
