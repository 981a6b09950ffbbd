"""Matches the regular expression of a list request against names, within a limit on time."""

from __future__ import annotations

from collections.abc import Iterable

from node.api.policy_rules import TooManySteps, UnstoredPattern
from node.base.rpc.errors import bad_request
from node.base.work import pace
from node.base.work.steps import Steps

PATTERN_CPU_S = 1
PATTERN_LENGTH_MAX = 4_096


def matching_names(text: str, names: Iterable[str]) -> Steps[set[str]]:
    """Returns the names in which the pattern occurs, ignoring case. Raises RequestRefused."""
    if len(text) > PATTERN_LENGTH_MAX:
        raise bad_request("name", f"has more than {PATTERN_LENGTH_MAX} characters")
    yield  # A WorkBudget runs the first step even if it is exhausted.
    try:
        pattern = UnstoredPattern(text, ignores_case=True)
    except ValueError as error:
        raise bad_request("name", str(error)) from None
    found = set()
    spent_ns = 0
    for name in names:
        yield
        began_ns = pace.clock_ns()
        try:
            if pattern.occurs_in(name):
                found.add(name)
        except TooManySteps:
            raise bad_request("name", "needs too many steps; anchor or simplify it") from None
        spent_ns += pace.clock_ns() - began_ns
        if spent_ns > PATTERN_CPU_S * 1e9:
            raise bad_request("name", f"needs more than {PATTERN_CPU_S} s; anchor or simplify it")
    return found
