"""Reports the problems that the broker has found as the metric `quorumq_problem`.

The rules need figures of the whole cluster, so only the controller's leader applies them. That asks
other nodes, for which a scrape waits only briefly. It then gets the previous result.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf

from prometheus_client.core import Metric

from cluster.api import Cluster
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.api.admin.problems.mirrors import add_verdict
from node.api.admin.problems.service import judged_cluster
from node.api.admin.service import AdminService
from node.api.context import RequestContext
from node.base.blocking_text import position_of
from node.base.rpc.errors import RequestRefused
from node.messaging.mirrors.service import MirrorService
from node.server.observability.families import gauge
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.mirrors_pb2 import ListMirrorsRequest

logger = logging.getLogger(__name__)

SERIES_PER_KIND_MAX = 200
_WAIT_S = 1.0
_VALID_S = 300.0  # Scrapes may be minutes apart.
_LABELS = "kind", "node_id", "topic", "subscription", "mirror", "record"


def problem_gauge(problems: Iterable[pb.Problem]) -> Metric:
    series = {_labels_of(one): one.value for one in problems}
    meaning = "Size of each current problem, by its kind. Only the controller's leader reports it."
    return gauge("problem", meaning, series, *_LABELS)


def _labels_of(one: pb.Problem) -> tuple[object, ...]:
    record = position_of(one.blocking_record) if one.HasField("blocking_record") else ""
    return one.kind, one.node_id or "", one.topic, one.subscription, one.mirror, record


@dataclass(eq=False, repr=False)
class ProblemCollector:
    """Collects the problems for scrapes, and does no work between them."""

    cluster: Cluster
    admin: AdminService
    mirrors: MirrorService
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._problems: Sequence[pb.Problem] = ()
        self._found_at = -inf
        self._renewal: asyncio.Task[None] | None = None

    async def current(self) -> Sequence[pb.Problem]:
        if not self.cluster.machine.is_leader:
            self._problems = ()
            return ()
        if self._renewal is None or self._renewal.done():
            try:
                self._renewal = self.tasks.start(self._renew(), name="problems")
            except TaskGroupClosing:
                return ()
        await asyncio.wait([self._renewal], timeout=_WAIT_S)
        return self._problems if self._now() - self._found_at < _VALID_S else ()

    async def _renew(self) -> None:
        try:
            self._problems = await self._find()
            self._found_at = self._now()
        except RequestRefused as refusal:
            logger.info("the problems of the cluster are not known yet: %s", refusal)
        except Exception:  # A failed task would stop the node, which metrics must never do.
            logger.exception("collecting the problems of the cluster failed")

    async def _find(self) -> list[pb.Problem]:
        cluster = await judged_cluster(self.admin.cluster, pb.GetClusterRequest(), RequestContext())
        request = pb.GetStatisticsRequest(max_items=SERIES_PER_KIND_MAX)
        statistics = await self.admin.statistics.get_statistics(request, RequestContext())
        found = [*cluster.problems, *statistics.problems]
        for mirror in (await self.mirrors.list(ListMirrorsRequest(), RequestContext())).mirrors:
            add_verdict(mirror)
            if mirror.HasField("verdict"):
                found.append(mirror.verdict)
        return found
