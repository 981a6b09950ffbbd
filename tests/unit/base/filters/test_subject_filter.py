"""Which subjects a filter takes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from node.base.filters.subjects import SubjectTrie, matches_subject


def subject_filter(pattern: str) -> Callable[[str], bool]:
    """Returns a test for one pattern in a trie that also holds overlapping ones."""
    trie = SubjectTrie()
    for one in ("#", "a.*", "a.#.c", "a.b.c", pattern):
        trie.add(one)

    def takes(subject: str) -> bool:
        matched, _ = trie.match(subject)
        assert matched is None or (pattern in matched) == matches_subject(pattern, subject)
        return matches_subject(pattern, subject)

    return takes


def test_a_pattern_stays_until_its_last_subscription_is_removed() -> None:
    trie = SubjectTrie()
    for pattern in ("a.#", "a.#", "a.#.b", "a"):
        trie.add(pattern)
    for removed, left in (("a.#", ["a.#", "a.#.b"]), ("a.#", ["a.#.b"]), ("a.#.b", [])):
        trie.remove(removed)
        assert sorted(trie.match("a.b")[0]) == left
    assert trie.match("a.x.y.z") == ([], 2), "unused nodes are gone"


def test_equivalent_patterns_are_reported_and_removed_separately() -> None:
    trie = SubjectTrie()
    trie.add("a.#")
    trie.add("a.#.#")
    assert sorted(trie.match("a.b")[0]) == ["a.#", "a.#.#"]
    assert (trie.generation_of("a.#"), trie.generation_of("a.#.#")) == (1, 2)
    trie.remove("a.#")
    assert trie.match("a.b")[0] == ["a.#.#"]


def test_the_cost_does_not_grow_with_patterns_that_do_not_match() -> None:
    trie = SubjectTrie()
    for number in range(1_000):
        trie.add(f"user.{number}")
    assert trie.match("user.7") == (["user.7"], 2)


@pytest.mark.parametrize(
    ("pattern", "wanted", "unwanted"),
    [
        ("a.b", ["a.b"], ["a", "a.b.c", "axb", ""]),
        ("*", ["a"], ["", "a.b"]),
        ("#", ["", "a", "a.b.c"], []),
        ("a.#", ["a", "a.b", "a.b.c"], ["", "ab", "b.a"]),
        ("#.b", ["b", "a.b", "a.a.b"], ["", "ab", "b.a"]),
        ("a.#.b", ["a.b", "a.x.b", "a.x.y.b"], ["a", "b", "axb", "a.b.c"]),
        ("a.*.#", ["a.b", "a.b.c"], ["a", ""]),
        ("*.*", ["a.b"], ["a", "a.b.c"]),
        ("#.#", ["", "a", "a.b"], []),
        ("a+.(b)", ["a+.(b)"], ["aa.b"]),
    ],
)
def test_a_pattern(pattern: str, wanted: list[str], unwanted: list[str]) -> None:
    takes = subject_filter(pattern)
    assert [subject for subject in wanted if not takes(subject)] == []
    assert [subject for subject in unwanted if takes(subject)] == []


def test_no_pattern_takes_long() -> None:
    """One that tried all ways to share the words would never end."""
    takes = subject_filter("#.a." * 50 + "#.b")
    assert not takes(".".join("a" * 500))
    assert takes(".".join("a" * 499) + ".b")
