"""Defines the error for a valid file that a cluster does not accept."""

from __future__ import annotations


class DefinitionsRefused(Exception):
    """The message is a summary. Each of the `problems` describes one refused definition."""

    def __init__(self, summary: str, problems: list[str]) -> None:
        super().__init__(summary)
        self.problems = problems
