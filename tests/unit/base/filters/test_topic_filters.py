"""Compares MQTT's topic filters with a regular expression, over all short names and filters."""

import re
from itertools import product

import pytest

from node.base.filters.topic_filters import (
    FilterTrie,
    covers,
    filter_fault,
    matches_topic,
    name_fault,
    overlaps,
    split_shared,
)


def joined(levels, most):
    return ["/".join(one) for count in range(1, most + 1) for one in product(levels, repeat=count)]


NAMES = joined(("a", "b", "$s"), 4)
FILTERS = [one for one in joined(("a", "$s", "+", "#"), 3) if not filter_fault(one)]


def expected(topic_filter):
    pattern = re.escape(topic_filter).replace(r"\+", "[^/]*")
    pattern = pattern.replace(r"/\#", "(/.*)?").replace(r"\#", ".*")
    guard = r"(?!\$)" if topic_filter[0] in "+#" else ""
    return {name for name in NAMES if re.fullmatch(guard + pattern, name)}


def test_the_trie_and_a_single_filter_match_the_same_names():
    trie, wanted = FilterTrie(), {one: expected(one) for one in FILTERS}
    for one in FILTERS:
        trie.add(one, 0, one)
    for name in NAMES:
        matching = sorted(one for one in FILTERS if name in wanted[one])
        assert sorted(trie.match(name)) == matching
        assert sorted(one for one in FILTERS if matches_topic(one, name)) == matching
    assert all(trie.remove(one, 0) for one in FILTERS)
    assert not trie.remove("a", 0)
    assert len(trie) == 0
    assert trie.match("a") == []


def test_filters_cover_and_overlap_as_their_names_do():
    wanted = {one: expected(one) for one in FILTERS}
    for first, second in product(FILTERS, repeat=2):
        assert covers(first, second) == (wanted[first] >= wanted[second]), (first, second)
        assert overlaps(first, second) == bool(wanted[first] & wanted[second]), (first, second)


def test_empty_levels_count():
    assert matches_topic("+/+", "/a")
    assert matches_topic("a/+", "a/")
    assert matches_topic("/#", "/")
    assert not matches_topic("+", "/a")
    assert not matches_topic("a/+", "a")


@pytest.mark.parametrize(
    "text",
    ["", "a\0", "a#", "#/a", "a/b+", "é" * 501, "/" * 128, "$share/g", "$share//a", "$share/+/a"],
)
def test_a_malformed_filter_has_a_fault(text):
    assert filter_fault(text)


def test_a_name_has_no_wildcards_and_a_shared_filter_has_a_group():
    assert name_fault("a/+")
    assert not name_fault("a.b/ /$")
    assert not filter_fault("$share/g/a/#")
    assert split_shared("$share/g/a/#") == ("g", "a/#")
    assert split_shared("a") == ("", "a")
