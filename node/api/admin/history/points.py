"""Defines the points of the statistics history, and how they are combined over time.

A *point* holds the figures of one time *slot*, grouped by *scope*: the cluster, a node, a topic or
a subscription. The fine tier covers an hour, and is rolled up into a coarse tier that covers a day.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from node.v1.monitoring_pb2 import HistoryPoint

# Figures that are 0 are not stored, so an unknown figure needs a value of its own.
UNKNOWN = -1.0
CLUSTER = "cluster"
# The other scopes are named by one of these prefixes and a number.
NODE = "node "
TOPIC = "topic "
SUBSCRIPTION = "subscription "
RATES = "rates "  # of a subscription
# These bound the size of a point, whatever the number of topics and subscriptions.
TOPICS_MAX = 100
SUBSCRIPTIONS_MAX = 100

_RATE_SUFFIX = "_per_s"


class Tier(NamedTuple):
    """A resolution of the history, with `length` points. Slot n begins at n * step_ms."""

    step_ms: int
    length: int


FINE = Tier(10_000, 360)
COARSE = Tier(60_000, 1_440)


def combined(name: str, values: Sequence[float]) -> float:
    """Returns the mean of a rate, and the peak of anything else, which a mean would hide."""
    known = [value for value in values if value != UNKNOWN]
    if not known:
        return UNKNOWN
    return sum(known) / len(known) if name.endswith(_RATE_SUFFIX) else max(known)


def is_omitted(point: HistoryPoint, scope: str) -> bool:
    """Returns whether the absence of a scope means that its figures are unknown, and not 0."""
    if scope.startswith(RATES):
        return not point.has_all_rates
    if scope.startswith(TOPIC):
        return point.omits_topics
    return point.omits_subscriptions if scope.startswith(SUBSCRIPTION) else True


def rolled_up(points: Sequence[HistoryPoint], slot: int) -> HistoryPoint:
    """Returns the coarse point that stands for these fine ones."""
    merged = HistoryPoint(
        step_ms=COARSE.step_ms,
        slot=slot,
        omits_topics=any(point.omits_topics for point in points),
        omits_subscriptions=any(point.omits_subscriptions for point in points),
        has_all_rates=all(point.has_all_rates for point in points),
    )
    scopes: dict[str, dict[str, float]] = {}
    for scope in sorted({scope for point in points for scope in point.scopes}):
        rows = [dict(point.scopes[scope].values) for point in points if scope in point.scopes]
        # A point that lacks the scope counts as zeros, unless it has omitted the scope.
        rows += [{} for p in points if scope not in p.scopes and not is_omitted(p, scope)]
        names = {name for row in rows for name in row}
        scopes[scope] = {n: combined(n, [row.get(n, 0.0) for row in rows]) for n in names}
    merged.omits_topics |= _keep_largest(scopes, TOPIC, TOPICS_MAX)
    merged.omits_subscriptions |= _keep_largest(scopes, SUBSCRIPTION, SUBSCRIPTIONS_MAX)
    if _keep_largest(scopes, RATES, SUBSCRIPTIONS_MAX):
        merged.has_all_rates = False
    for scope, figures in scopes.items():
        merged.scopes[scope].values.update(figures)
    return merged


def _keep_largest(scopes: dict[str, dict[str, float]], kind: str, count: int) -> bool:
    """Keeps the `count` largest scopes with the prefix `kind`. Returns whether any was removed."""

    def size(scope: str) -> tuple[float, ...]:
        names = "failing_records", "backlog_records", "leased_records"
        rate = sum(value for name, value in scopes[scope].items() if name.endswith(_RATE_SUFFIX))
        return *(scopes[scope].get(name, 0.0) for name in names), rate

    ranked = sorted((scope for scope in scopes if scope.startswith(kind)), key=size, reverse=True)
    for scope in ranked[count:]:
        del scopes[scope]
    return len(ranked) > count
