"""Which subjects a filter takes."""

from __future__ import annotations

import pytest

from node.metadata.subject_filter import subject_filter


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
