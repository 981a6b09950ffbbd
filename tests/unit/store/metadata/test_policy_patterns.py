"""Tests the regular expressions of policies."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.rpc.errors import RequestRefused
from node.store.metadata.mirrors.selection import selection_of
from node.store.metadata.policies.checks import check_policy
from node.store.metadata.policies.matching import PolicySet, ResourceKind, Subject
from node.store.metadata.policies.patterns import NamePattern, check_new_pattern
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.mirrors_pb2 import MirrorConfig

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
    "^",
    "(a|b)",
    "[(]",
    "[)]",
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
        ("a[(]|b[)]", "b)", True),
        (r"a\(|b\)", "b)", True),
        ("a(b|c)|d", "d", True),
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
    text = "".join(pieces)
    try:
        expected, pattern = re.compile(text), NamePattern(text)
    except re.error, ValueError:
        return
    assert pattern.occurs_in(name) == bool(expected.search(name))


@pytest.mark.parametrize(
    "pattern", ["(", "a)(b", r"(a)\1", "(?R)", "(*LIMIT_MATCH=9)", "a" * 1_001]
)
def test_refusals(pattern):
    with pytest.raises(ValueError, match=r"^(is|has) "):
        NamePattern(pattern)


@pytest.mark.parametrize(
    "pattern",
    [
        r"a*a*a*(?:\B){6000}[bc]",
        r"(?:\B){6000,}",
        r"(?:(?:\B){70}){70,71}",
        r"(?x)(?:\B) {6000}",
        "(?:" + r"\B" * 400 + "){10}",
        r"[0-\o{71}]?(?:\B){6000}",
        r"(?:x|y){0,255}(?:\B){1000}",
    ],
    ids=lambda pattern: pattern[:30],
)
def test_a_policy_cannot_require_thousands_of_operations_in_one_step(pattern):
    with pytest.raises(RequestRefused, match="repeats a group too often"):
        check_policy(pb.Policy(name="p", pattern=pattern))


@pytest.mark.parametrize(
    "pattern",
    [
        "^([a-z0-9]|-){3,255}$",
        "^[a-z]{900}$",
        "^(?:[0-9a-f]{2}:){32}$",
        r"(?<=a{1,3})\o{101}{2}",
        "|".join(rf"queue-{number}\d{{3}}" for number in range(70)),
        "[ab]" * 240 + "(?:c){2}",
    ],
    ids=lambda pattern: pattern[:30],
)
def test_long_patterns_and_optional_repetitions_are_accepted(pattern):
    check_new_pattern(pattern)


def test_a_stored_pattern_with_too_many_repetitions_still_matches():
    pattern = r"b(?:\B){6000}a"
    policy = pb.Policy(name="p", pattern=pattern, target=pb.POLICY_TARGET_ALL)
    assert PolicySet([policy]).matching(SUBJECTS[1]) != PolicySet([]).matching(SUBJECTS[1])
    assert selection_of(MirrorConfig(pattern=pattern).SerializeToString()).has_name("ba")


POLICIES = st.builds(
    pb.Policy,
    name=st.sampled_from("pqrs"),
    pattern=st.sampled_from(["", "a", "^b", "c"]),
    priority=st.integers(0, 1),
    target=st.sampled_from([pb.POLICY_TARGET_ALL, pb.POLICY_TARGET_TOPICS]),
    is_operator=st.booleans(),
)
SUBJECTS = [Subject("", name, ResourceKind.CLASSIC_QUEUE) for name in ("a", "ba", "c", "d")]
CHANGES = st.tuples(POLICIES, st.booleans(), st.lists(st.sampled_from(SUBJECTS)))


@pytest.mark.longer
@given(st.lists(CHANGES, min_size=8))
def test_a_set_that_continues_from_another_matches_like_a_new_one(changes):
    stored, current = {}, None
    for policy, is_deleted, asked in changes:
        stored[policy.name, policy.is_operator] = None if is_deleted else policy
        policies = [one for one in stored.values() if one is not None]
        current = PolicySet(policies, current)
        for subject in asked:
            assert current.matching(subject) == PolicySet(policies).matching(subject)


def test_a_change_does_not_repeat_the_matches_that_have_failed(monkeypatch):
    policies = [pb.Policy(name=name, pattern=name, target=pb.POLICY_TARGET_ALL) for name in "xyz"]
    (earlier := PolicySet(policies[:2])).matching(SUBJECTS[0])
    tried = []
    monkeypatch.setattr(NamePattern, "occurs_in", lambda _, name: tried.append(name))
    PolicySet(policies, earlier).matching(SUBJECTS[0])
    assert tried == ["a"]
