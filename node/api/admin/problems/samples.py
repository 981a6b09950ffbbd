"""Applies the rules of subscriptions.py to a sample of the cluster.

Whether a backlog grows is decided from the stored history, and not from the samples that this node
happens to have taken. All nodes therefore give the same answer, even to a first request.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cluster.api import Cluster
from node.api.admin.cluster_sample import ClusterSample
from node.api.admin.history import points
from node.api.admin.history.store import HistoryStore
from node.api.admin.problems import subscriptions as rules
from node.api.admin.problems.model import concerning
from node.base.rpc.call import Deadline
from node.base.work.pace import paced
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_inert
from node.v1.monitoring_pb2 import HistoryPoint
from quorumq.v1 import admin_pb2 as pb

# A backlog that rises and falls with a shorter period than this does not count as growing.
_COMPARED_MS = 5 * 60_000
_FETCH_TIMEOUT_S = 0.25


@dataclass(eq=False, repr=False)
class SampleJudge:
    """Finds the problems of topics and subscriptions."""

    cluster: Cluster
    catalog: TopicCatalog
    history: HistoryStore

    async def problems_in(self, sample: ClusterSample) -> list[pb.Problem]:
        """Returns the problems, and sets the `problem_kinds` of the sample's subscriptions."""
        now_ms = self.cluster.time.now_ms()
        found: list[pb.Problem] = []
        dead_letters = {}
        async for topic in paced(sample.topics):
            dead_letters[topic.name] = topic.dead_letter_records
            if problems := list(rules.topic_problems(topic)):
                found += concerning(pb.Problem(topic=topic.name), problems)
        earlier: list[HistoryPoint] | None = None
        async for one in paced(sample.subscriptions):
            peak = None
            if rules.is_behind(one):
                earlier = await self._earlier_points(now_ms) if earlier is None else earlier
                peak = self._peak(one, earlier)
            letters = dead_letters[one.topic]
            problems = list(
                rules.subscription_problems(
                    one, dead_letters=letters, earlier_peak=peak, now_ms=now_ms
                )
            )
            if problems and not self._is_copy(one):
                one.problem_kinds.extend(problem.kind for problem in problems)
                found += concerning(pb.Problem(topic=one.topic, subscription=one.name), problems)
        return found

    def _is_copy(self, one: pb.SubscriptionStatistics) -> bool:
        """A copy has the backlog and failures of its source, and nothing can be done about them."""
        topic = self.catalog.topic_by_name(one.topic)
        return one.is_read_only or topic is None or is_inert(topic)

    async def _earlier_points(self, now_ms: int) -> list[HistoryPoint]:
        step_ms = points.FINE.step_ms
        slots = range((now_ms - _COMPARED_MS) // step_ms, (now_ms - rules.BEHIND_MS) // step_ms)
        await self.history.fetch(points.FINE, slots, Deadline(_FETCH_TIMEOUT_S))
        stored = [self.history.get(points.FINE, slot) async for slot in paced(slots)]
        return [point for point in stored if point is not None]

    def _peak(self, one: pb.SubscriptionStatistics, earlier: Sequence[HistoryPoint]) -> int | None:
        """Returns the largest backlog in the points, or None if they do not have it."""
        topic = self.catalog.topic_by_name(one.topic)
        row = topic and self.catalog.subscription_by_name(topic.number, one.name)
        if not row:
            return None
        scope = f"{points.SUBSCRIPTION}{row.number}"
        backlogs = []
        for point in earlier:
            if scope in point.scopes:
                backlogs.append(point.scopes[scope].values.get("backlog_records", 0))
            elif not point.omits_subscriptions and point.slot * point.step_ms > row.created_at_ms:
                backlogs.append(0)
        return max(
            (int(backlog) for backlog in backlogs if backlog != points.UNKNOWN), default=None
        )
