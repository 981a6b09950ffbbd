"""Builds and orders the Problem messages of admin.proto."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from quorumq.v1 import admin_pb2 as pb

CRITICAL = pb.PROBLEM_SEVERITY_CRITICAL
WARNING = pb.PROBLEM_SEVERITY_WARNING
NOTICE = pb.PROBLEM_SEVERITY_NOTICE


def problem(
    kind: str, severity: pb.ProblemSeverity, summary: str, advice: str = "", *, value: float = 1
) -> pb.Problem:
    """Returns a problem that does not name its node or resource yet."""
    return pb.Problem(kind=kind, severity=severity, summary=summary, advice=advice, value=value)


def concerning(subject: pb.Problem, problems: Iterable[pb.Problem]) -> list[pb.Problem]:
    """Copies the fields of `subject`, which name a node or a resource, into each problem."""
    named = list(problems)
    for one in named:
        one.MergeFrom(subject)
    return named


def worst_of_each_kind(problems: Iterable[pb.Problem], count: int) -> list[pb.Problem]:
    """Returns up to `count` problems of each kind, so that a frequent kind hides no other."""
    seen = Counter[str]()
    worst = []
    for one in sorted(problems, key=lambda one: (-one.severity, one.kind, -one.value)):
        seen[one.kind] += 1
        if seen[one.kind] <= count:
            worst.append(one)
    return worst
