"""Tests the regular expressions by which the management API filters lists."""

from itertools import count

import pytest

from node.base.rpc.errors import RequestRefused
from node.base.work import pace
from node.base.work.steps import completed
from node.protocols.http.rabbitmq.patterns import matching_names

LISTED = [f"orders.region-{number:04}" for number in range(200)]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        ("^A(?!b)", "ac", "ab"),
        (r"^(\w+)\.\1$", "eu.eu", "eu.us"),
        ("^[[:digit:]]+$", "12", "ü"),
        (".*mail.*", "x" * 250 + "mail", "l" * 255),
        ("^([0-9a-f]{4}-){3}x", "12ab-12ab-12ab-x", "12ab-x"),
        pytest.param(f"^({'|'.join(LISTED)})$", LISTED[-1], "o" * 255, id="anchored list"),
        pytest.param("|".join(LISTED[:30]), "eu." + LISTED[29], "o" * 255, id="list"),
    ],
)
def test_matching(pattern, matching, other):
    assert completed(matching_names(pattern, [matching, other])) == {matching}


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [
        ("(", "not a regular expression"),
        ("a)(b", "not a regular expression"),
        ("(a(?1)?)", "recursion"),
        ("(*LIMIT_MATCH=9)", "verbs"),
        pytest.param("a" * 4_097, "4096 characters", id="long"),
        ("(a+)+[bc]", "too many steps"),
    ],
)
def test_refusals(pattern, reason):
    with pytest.raises(RequestRefused, match=reason):
        completed(matching_names(pattern, ["a" * 100]))


def test_a_pattern_that_compiles_to_much_gets_fewer_steps():
    names = ["a" * 60]
    assert completed(matching_names(r"a*a(?:\B){6}[bc]", names)) == set()
    with pytest.raises(RequestRefused, match="too many steps"):
        completed(matching_names(r"a*a(?:\B){6000}[bc]", names))


def test_the_time_for_all_names_is_limited(monkeypatch):
    monkeypatch.setattr(pace, "clock_ns", count(step=10_000_000).__next__)
    assert completed(matching_names("orders", LISTED[:50])) == set(LISTED[:50])
    with pytest.raises(RequestRefused, match="more than 1 s"):
        completed(matching_names("orders", LISTED))
