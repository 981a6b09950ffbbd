"""Collects what a parser could not translate into definitions."""

from __future__ import annotations

from typing import Literal, NamedTuple

from node.definitions.plan.planner import Item

EDIT_ADVICE = "Correct it in the file and import again."


class Finding(NamedTuple):
    """Describes a difference from the file. A `note` does not change where messages go."""

    level: Literal["missing", "note"]
    item: Item
    problem: str
    advice: str = ""
    is_skipped: bool = False  # The whole item is left out.


class Findings(list[Finding]):
    def note(self, item: Item, problem: str, advice: str = "") -> None:
        self.append(Finding("note", item, problem, advice))

    def lacks(self, item: Item, problem: str, advice: str) -> None:
        """Records that a part of the item's behavior is not carried over."""
        self.append(Finding("missing", item, problem, advice))

    def skip(self, item: Item, problem: str, advice: str) -> None:
        """Records that the whole item is not carried over."""
        self.append(Finding("missing", item, problem, advice, is_skipped=True))
