"""Implements GetStatistics.

Node counters are cheap and are fetched for every call. Figures per topic and subscription need a
visit to every partition, so all callers share one sample, whose lifetime grows with its cost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, fields
from typing import NamedTuple

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError, PeerMethod, peer_method
from cluster.tasks import TaskGroup
from node.api.admin.cluster_sample import (
    ClusterSample,
    add_rates,
    merge_samples,
    totals_of,
)
from node.api.admin.history.store import HistoryStore
from node.api.admin.leader_sample import LeaderSampler
from node.api.admin.problems.cluster import replica_problems
from node.api.admin.problems.model import worst_of_each_kind
from node.api.admin.problems.samples import SampleJudge
from node.api.admin.worker_totals import node_statistics
from node.api.auth.permissions import ALL_SUBSCRIPTIONS, ALL_TOPICS
from node.base.counters import Histogram, NodeCounters
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, check_within
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import paced, pause_if_due
from node.base.work.steps import slices
from node.delivery.subscriptions.readings import InstanceReader
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.topics.model import Topic
from node.store.metadata.workers import by_node
from node.store.replica.instance_sizes import Figure
from node.store.storage.disk_watch import DiskRoom
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import queues_pb2

logger = logging.getLogger(__name__)


ITEMS = 100
ITEMS_MAX = 1_000
NODE_TIMEOUT_S = 0.5
SAMPLE_S_MIN = 1.0
SAMPLE_S_MAX = 30.0
SAMPLE_S_PER_COST = 0.000_8  # A unit of cost takes about 25 µs, so sampling uses 3 % of a core.

_SAMPLE_TIMEOUT_S = 5.0
_RENEWAL_WAIT_S = 0.5
_RANKED_AGE_S_MAX = 5.0
_RANKING_SAMPLES_MAX = 4
_RATE_SPAN_S_MAX = 2 * SAMPLE_S_MAX
_COUNTERS = peer_method("statistics.counters", Empty, pb.NodeStatistics)
_SAMPLE = peer_method("statistics.sample", Empty, own.LeaderSample)
_SAMPLE_OF = peer_method("statistics.sample_of", own.SampledTopics, own.LeaderSample)
_LARGEST = peer_method("statistics.largest", own.LargestTopics, own.LeaderSample)
_COUNTER_NAMES = [field.name for field in fields(NodeCounters) if "meaning" in field.metadata]


class TimedSample(NamedTuple):
    """A sample, with the loop time and the value of `AdminStatistics._shape` when it began."""

    sample: ClusterSample
    taken_at: float
    shape: tuple[int, ...]

    def is_valid(self, now: float, shape: tuple[int, ...]) -> bool:
        lifetime_s = min(SAMPLE_S_MAX, self.sample.cost * SAMPLE_S_PER_COST)
        if shape != self.shape or self.sample.has_unread:
            lifetime_s /= 4
        return now - self.taken_at < max(SAMPLE_S_MIN, lifetime_s)


@dataclass(eq=False, repr=False)
class AdminStatistics:
    """Serves GetStatistics. It does no work unless a caller or the history asks."""

    cluster: Cluster
    router: PartitionRouter
    counters: NodeCounters
    disk: DiskRoom
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._clock = self.cluster.platform.clock
        self._started_at_ms = self._clock.wall_ms()
        self._started_monotonic_ms = self._clock.monotonic_ms()
        self._counted_changes = 0
        self._cached: TimedSample | None = None
        self._renewal: asyncio.Task[None] | None = None
        self.instances = InstanceReader(self.router)
        self.history = HistoryStore(self.cluster)
        self._judge = SampleJudge(self.cluster, self.router.catalog, self.history)
        self.cluster.calls.serve(_LARGEST, self._sample_largest_here)
        self.cluster.calls.serve(_COUNTERS, lambda _: self.own_counters())
        self.cluster.calls.serve(_SAMPLE, lambda _: self._sampler().take())
        self.cluster.calls.serve(_SAMPLE_OF, self._sample_here)

    async def get_statistics(
        self, request: pb.GetStatisticsRequest, call: Call
    ) -> pb.GetStatisticsResponse:
        """Returns what the caller may describe. It needs no controller and no partition leader."""
        check_within("max_items", request.max_items, 0, ITEMS_MAX)
        check_within("topics", len(request.topics), 0, ITEMS_MAX)
        names = {full_name(name) for name in request.topics}
        deadline = Deadline.of(call)
        node_ids = sorted(member.node_id for member in self.router.catalog.members())
        answers = await ask_each(node_ids, self._counters_of)
        answered = [one.node_id for one in answers if isinstance(one, pb.NodeStatistics)]
        cached = await self.sample(answered, deadline)
        sample = cached.sample
        if names and sample.totals.unreported_partitions:
            sample = await self._completed(sample, names, answered, call)
        topics = sample.topics
        subscriptions = sample.subscriptions
        problems = sample.problems
        totals = sample.totals
        needs_filter = names or not (
            call.may_list(None) and call.may_list(ALL_TOPICS, ALL_SUBSCRIPTIONS)
        )
        if needs_filter:
            # The empty subscription name requires a right on the topic itself.
            topics = await _kept(
                topics, lambda one: (not names or one.name in names) and call.may_list(one.name, "")
            )
            subscriptions = await _kept(
                subscriptions,
                lambda one: (
                    (not names or one.topic in names) and call.may_list(one.topic, one.name)
                ),
            )
            problems = await _kept(
                problems,
                lambda one: (
                    (not names or one.topic in names) and call.may_list(one.topic, one.subscription)
                ),
            )
            totals = await totals_of(topics, subscriptions)
            if sample.omitted and not names:  # How many of them the caller may see is not known.
                totals.unreported_partitions += 1
        if not call.may_list(None):  # Other callers get these from GetCluster.
            problems = [*problems, *replica_problems(totals)]
        count = request.max_items or ITEMS
        worst = worst_of_each_kind(problems, count)
        response = pb.GetStatisticsResponse(
            problems=worst,
            omitted_problems=len(problems) - len(worst),
            topics=topics[:count],
            subscriptions=subscriptions[:count],
            totals=totals,
            sample_age_ms=int((asyncio.get_running_loop().time() - cached.taken_at) * 1000),
            now_ms=self._clock.wall_ms(),
        )
        if call.may_list(None):
            self._add_nodes(response, answers)
        return response

    async def _completed(
        self, sample: ClusterSample, names: set[str], node_ids: Sequence[int], call: Call
    ) -> ClusterSample:
        """Returns a copy with new entries for the named topics that it lacks, and no totals."""
        more = await self._sample_omitted(names, sample, node_ids, call)
        more.problems = await self._judge.problems_in(more)
        new = {one.name for one in more.topics}
        more.topics[:0] = await _kept(sample.topics, lambda one: one.name not in new)
        more.subscriptions[:0] = await _kept(sample.subscriptions, lambda one: one.topic not in new)
        more.problems[:0] = await _kept(sample.problems, lambda one: one.topic not in new)
        return more

    async def sample_for_ranking(
        self, order: queues_pb2.ListOrder, names: set[str], call: Call
    ) -> ClusterSample:
        """Returns recent entries for the named topics and all that can rank high, whatever the
        caller's rights. The result has no totals."""
        deadline = Deadline(Deadline.of(call).left_s() / 2)
        node_ids = self._live_node_ids()
        by_rate = order == queues_pb2.LIST_ORDER_RATE
        sample = await self._recent_sample(node_ids, deadline, needs_rates=by_rate)
        if not sample.totals.unreported_partitions:
            return sample
        parts = [sample, await self._sample_omitted(names, sample, node_ids, call)]
        if not by_rate:
            request = own.LargestTopics(by_backlog=order == queues_pb2.LIST_ORDER_BACKLOG)
            answers = await self._gather(node_ids, _LARGEST, request, deadline.left_s())
            parts.append(await merge_samples(self.router, answers, only=()))
        return ClusterSample(
            topics=[one for part in parts for one in part.topics],
            subscriptions=[one for part in parts for one in part.subscriptions],
        )

    async def _recent_sample(
        self, node_ids: Sequence[int], deadline: Deadline, *, needs_rates: bool
    ) -> ClusterSample:
        """Renews the sample ahead of its expiry until it is recent and complete. Rates need two
        samples, and a leader may need several to read all its partitions."""
        now = asyncio.get_running_loop().time
        oldest = now() - _RANKED_AGE_S_MAX
        cached = await self.sample(node_ids, deadline)
        for _ in range(_RANKING_SAMPLES_MAX):
            sample = cached.sample
            is_complete = not sample.has_unread and (sample.has_rates or not needs_rates)
            if (is_complete and cached.taken_at >= oldest) or deadline.left_s() < SAMPLE_S_MIN:
                break
            await asyncio.sleep(max(0.0, cached.taken_at + SAMPLE_S_MIN - now()))
            if self._cached is cached:
                await asyncio.wait([self._start_renewal(node_ids)], timeout=deadline.left_s())
            cached = self._cached or cached
        return cached.sample

    async def _sample_largest_here(self, request: own.LargestTopics) -> own.LeaderSample:
        # Instances that an earlier release has parked have a size, but no backlog.
        figures = (Figure.BACKLOG, Figure.SIZE) if request.by_backlog else (Figure.SIZE,)
        numbers: list[int] = []
        for figure in figures:
            numbers += await self.instances.largest[figure].numbers(self.router.led())
        topics = filter(None, map(self.router.catalog.topic, dict.fromkeys(numbers)))
        return await self._sampler().take_for_ranking(list(topics))

    def _live_node_ids(self) -> list[int]:
        node_ids = sorted(member.node_id for member in self.router.catalog.members())
        return list(filter(self.cluster.is_alive, node_ids))

    async def _sample_omitted(
        self, names: set[str], sample: ClusterSample, node_ids: Sequence[int], call: Call
    ) -> ClusterSample:
        """Samples those of the named topics that the common sample lacks, or has not read."""
        known = {one.name for one in sample.topics if one.reported_partitions}
        omitted = sorted(filter(call.may_list, names - known))
        find = self.router.catalog.topic_by_name
        found = [find(name) async for name in paced(omitted)]
        return await self._sample_of([topic for topic in found if topic is not None], node_ids)

    async def fresh_sample(self, topics: Sequence[Topic], timeout_s: float) -> ClusterSample:
        """Samples these topics now, whatever the caller's rights. The result has no totals."""
        return await self._sample_of(topics, self._live_node_ids(), timeout_s)

    async def _sample_of(
        self, topics: Sequence[Topic], node_ids: Sequence[int], timeout_s: float = _SAMPLE_TIMEOUT_S
    ) -> ClusterSample:
        if not topics:
            return ClusterSample()
        request = own.SampledTopics(numbers=[topic.number for topic in topics])
        samples = await self._gather(node_ids, _SAMPLE_OF, request, timeout_s)
        return await merge_samples(self.router, samples, topics)

    def _sampler(self) -> LeaderSampler:
        return LeaderSampler(self.cluster, self.instances)

    async def _sample_here(self, request: own.SampledTopics) -> own.LeaderSample:
        topics = map(self.router.catalog.topic, request.numbers)
        return await self._sampler().take_of(list(filter(None, topics)))

    def _add_nodes(
        self,
        response: pb.GetStatisticsResponse,
        answers: Sequence[pb.NodeStatistics | pb.UnreachableNode],
    ) -> None:
        """A node is unreachable only if none of its workers has answered."""
        catalog = self.router.catalog
        for workers in by_node(catalog, answers).values():
            if counted := [one for one in workers if isinstance(one, pb.NodeStatistics)]:
                response.nodes.append(node_statistics(catalog, counted))
            elif isinstance(workers[0], pb.UnreachableNode):
                response.unreachable_nodes.append(workers[0])

    async def subscriptions_named(
        self, names: Container[str], call: Call
    ) -> list[pb.SubscriptionStatistics]:
        """Returns the sampled subscriptions of these names in all topics, whatever the caller's
        rights."""
        cached = await self.sample(self._live_node_ids(), Deadline.of(call))
        return await _kept(cached.sample.subscriptions, lambda one: one.name in names)

    async def subscriptions_of(
        self, topics: set[str], call: Call
    ) -> dict[tuple[str, str | None], pb.SubscriptionStatistics]:
        """Returns the sampled subscriptions of at least these topics, by topic and name, whatever
        the caller's rights."""
        if not topics:
            return {}
        node_ids = self._live_node_ids()
        sample = (await self.sample(node_ids, Deadline.of(call))).sample
        parts = [sample]
        if sample.totals.unreported_partitions:
            for names in slices(sorted(topics), ITEMS_MAX // 2):
                parts.append(await self._sample_omitted(set(names), sample, node_ids, call))
        found: dict[tuple[str, str | None], pb.SubscriptionStatistics] = {}
        for part in parts:
            for some in slices(part.subscriptions, ITEMS_MAX):
                found.update({(one.topic, one.name): one for one in some})
                await pause_if_due()
        return found

    async def _counters_of(self, node_id: int) -> pb.NodeStatistics | pb.UnreachableNode:
        if not self.cluster.is_alive(node_id):
            message = f"silent for {self.cluster.silence_ms(node_id) / 1000:.0f} s"
            return pb.UnreachableNode(node_id=node_id, message=message)
        try:
            return await self.cluster.calls.ask_member(node_id, _COUNTERS, Empty(), NODE_TIMEOUT_S)
        except PeerError as error:
            return pb.UnreachableNode(node_id=node_id, message=str(error))

    async def own_counters(self) -> pb.NodeStatistics:
        counters = self.counters
        changes = counters.partition_changes
        if changes != self._counted_changes:
            async for local in paced(self.router.led()):
                local.store.count_deliveries()
            self._counted_changes = changes
        return pb.NodeStatistics(
            node_id=self.cluster.node_id,
            started_at_ms=self._started_at_ms,
            uptime_ms=self._clock.monotonic_ms() - self._started_monotonic_ms,
            counters={name: getattr(counters, name) for name in _COUNTER_NAMES},
            errors=counters.errors,
            produce_latency=_histogram(counters.produce_seconds),
            delivery_latency=_histogram(counters.delivery_seconds),
            loop_delay=_histogram(counters.loop_gap_seconds),
            disk_free_bytes=self.disk.free_bytes,
            disk_total_bytes=self.disk.total_bytes,
            disk_full=self.disk.full,
            cpu_ms=int(counters.cpu_s() * 1_000) or None,
            resident_bytes=counters.resident_bytes() or None,
            protocols=[
                pb.ProtocolStatistics(
                    protocol=name,
                    connections=counted.connections,
                    requests=counted.requests,
                    errors=counted.errors,
                )
                for name, counted in sorted(counters.protocols.items())
            ],
        )

    async def sample(self, node_ids: Sequence[int], deadline: Deadline) -> TimedSample:
        """Returns a valid sample, or the previous one if its renewal takes long."""
        now = asyncio.get_running_loop().time()
        previous = self._cached
        if previous is not None and previous.is_valid(now, self._shape(node_ids)):
            return previous
        renewal = self._start_renewal(node_ids)
        if previous is not None and now - previous.taken_at > 2 * SAMPLE_S_MAX:
            self._cached = None  # A sample from an earlier period of polling would mislead.
        wait_s = deadline.left_s() if self._cached is None else _RENEWAL_WAIT_S
        await asyncio.wait([renewal], timeout=min(wait_s, deadline.left_s()))
        if self._cached is None:
            text = "the partitions have not been sampled yet"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)
        return self._cached

    def _shape(self, node_ids: Sequence[int]) -> tuple[int, ...]:
        """Returns a value that changes when topics, subscriptions or live nodes come or go."""
        catalog = self.router.catalog
        return (
            *(catalog.numbers.next_topic, catalog.numbers.next_subscription),
            *(catalog.topic_count, catalog.subscription_count, *node_ids),
            *(catalog.shared.counters.topics, catalog.shared.counters.subscriptions),
        )

    def _start_renewal(self, node_ids: Sequence[int]) -> asyncio.Task[None]:
        if self._renewal is None or self._renewal.done():
            self._renewal = self.tasks.start(self._renew(node_ids), name="statistics")
        return self._renewal

    async def _renew(self, node_ids: Sequence[int]) -> None:
        previous = self._cached
        shape = self._shape(node_ids)
        taken_at = asyncio.get_running_loop().time()
        try:
            samples = await self._gather(node_ids, _SAMPLE, Empty())
            sample = await merge_samples(self.router, samples)
            if previous is not None and 0 < taken_at - previous.taken_at <= _RATE_SPAN_S_MAX:
                await add_rates(sample, previous.sample, taken_at - previous.taken_at)
                sample.has_rates = previous.shape == shape and not previous.sample.has_unread
            sample.problems = await self._judge.problems_in(sample)
            self._cached = TimedSample(sample, taken_at, shape)
        except Exception:  # A failed task would stop the node, which statistics must never do.
            logger.exception("sampling the partitions for GetStatistics failed")

    async def _gather[Q](
        self,
        node_ids: Sequence[int],
        method: PeerMethod[Q, own.LeaderSample],
        request: Q,
        timeout_s: float = _SAMPLE_TIMEOUT_S,
    ) -> list[own.LeaderSample]:
        """Returns the samples of the nodes that answer in time."""
        calls = self.cluster.calls
        answers = await ask_each(
            node_ids, lambda one: calls.try_ask(one, method, request, timeout_s)
        )
        return [sample for sample in answers if sample is not None]


async def _kept[T](items: Sequence[T], is_kept: Callable[[T], bool]) -> list[T]:
    return [item async for item in paced(items) if is_kept(item)]


def _histogram(histogram: Histogram) -> pb.LatencyHistogram:
    return pb.LatencyHistogram(
        bounds_seconds=histogram.bounds, counts=histogram.counts, sum_seconds=histogram.sum
    )
