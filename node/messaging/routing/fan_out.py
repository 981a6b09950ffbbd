"""Stores the copies of messages in many topics with few requests.

One request for each copy would be correct, but a message for a thousand queues would cost as many
Raft proposals. Suppose that messages 0 and 2 go to the topics A, B and C, and message 1 only to C.

1. Topics that get the same copies use the same batch, which is built once. A and B get [0, 2], and
   C gets [0, 1, 2].
2. Small topics are stored in a shared Raft group. If A and B are in the same one, a single request
   carries their batch and names both topics. C, with a group of its own, gets its own request.

Both kinds of requests pass the topic's batcher, which keeps the order of its records.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, groupby
from operator import itemgetter
from typing import NamedTuple

from node.base.work.steps import Steps
from node.log.produce.fan_out_window import is_wide
from node.log.produce.group_copies import Lane
from node.log.produce.publications import RECORD_OVERHEAD_BYTES
from node.log.produce.publisher import BatchingPublisher
from node.log.produce.unanswered import BATCH_BYTES_MAX
from node.messaging.routing.copy_records import Copies, CopiesByRoute
from node.messaging.routing.router import Route
from node.messaging.routing.submission import Submission
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

_LOOKUPS_PER_STEP = 32

# The copies that nobody waits for are delayed in favor of a few that consumers do wait for. The
# delay is a fraction of the time that they take to store.
_DELAY_S_PER_COPY = 0.000_05
_DELAY_S_MAX = 0.01
_AWAITED_FRACTION_MAX = 0.25

# These read a TopicCopy.
_index_of = itemgetter(0)
_options_of = itemgetter(2, 3)


class _Batch(NamedTuple):
    """Holds consecutive copies that have the same options, and the indexes of their messages."""

    indexes: list[int]
    records: list[bytes]
    size: int
    has_dedup_ids: bool
    partition: int | None

    def within_limit(self) -> list[_Batch]:
        """Halves the batch until each piece fits into BATCH_BYTES_MAX, or has one record."""
        if self.size <= BATCH_BYTES_MAX or len(self.records) == 1:
            return [self]
        middle = len(self.records) // 2
        first, second = self._slice(slice(middle)), self._slice(slice(middle, None))
        return first.within_limit() + second.within_limit()

    def _slice(self, chosen: slice) -> _Batch:
        records = self.records[chosen]
        size = sum(map(len, records)) + len(records) * RECORD_OVERHEAD_BYTES
        return self._replace(indexes=self.indexes[chosen], records=records, size=size)


class _Receivers(NamedTuple):
    """Lists topics that all get the same batches."""

    topics: list[Topic]
    batches: list[_Batch]


# Whether consumers wait at a topic, and the id of the shared group that takes its copies, or 0.
_Placement = tuple[bool, int]


@dataclass(eq=False)
class FanOut:
    """Submits copies for replicated queues. Their answers go to the Submission."""

    catalog: TopicTables
    publisher: BatchingPublisher

    def submit(self, submission: Submission, copies: Copies) -> Steps[None]:
        topic_ids_by_routes = yield from _topics_with_equal_copies(copies.for_topics)
        # The publisher paces a wide fan-out, and knows it by the name of its exchange.
        paced_as = None
        if is_wide(sum(map(len, topic_ids_by_routes.values())), copies.extra_bytes):
            exchange = next(iter(copies.for_topics)).exchange
            paced_as = exchange.namespace, exchange.name
        placed: dict[_Placement, list[_Receivers]] = {}
        for equal_routes, topic_ids in topic_ids_by_routes.items():
            batches = _batches(copies.for_topics, equal_routes)
            found = yield from self._find_topics(submission, topic_ids, batches)
            for placement, topics in found.items():
                placed.setdefault(placement, []).append(_Receivers(topics, batches))
            if len(topic_ids_by_routes) > 1:
                yield
        for number, (lane, delay_s, receivers) in enumerate(_ordered(submission, placed, paced_as)):
            if number:
                yield
            has_several = len(receivers) > 1 or len(receivers[0].topics) > 1
            if lane.host_id and (has_several or paced_as is not None):
                self._submit_to_group(submission, receivers, lane, delay_s)
                yield
            else:
                yield from self._submit_to_each(submission, receivers, paced_as)

    def _find_topics(
        self, submission: Submission, topic_ids: list[str], batches: list[_Batch]
    ) -> Steps[dict[_Placement, list[Topic]]]:
        groups = self.publisher.groups
        takes_any_size = len(topic_ids) > 1
        may_share_request = all(
            batch.partition is None and (takes_any_size or batch.size <= BATCH_BYTES_MAX)
            for batch in batches
        )
        found: dict[_Placement, list[Topic]] = {}
        for number, topic_id in enumerate(topic_ids, 1):
            if (topic := self.catalog.topic_by_id(topic_id)) is None:
                for batch in batches:
                    for index in batch.indexes:
                        submission.queue_deleted(index, topic_id)
            else:
                submission.sequence.last_topics.append(topic)
                group_id = groups.requests.host_of(topic) if may_share_request else 0
                found.setdefault((topic.number in groups.awaited, group_id), []).append(topic)
            if not number % _LOOKUPS_PER_STEP:
                yield
        return found

    def _submit_to_group(
        self, submission: Submission, receivers: list[_Receivers], lane: Lane, delay_s: float
    ) -> None:
        """Submits all copies for a shared group without a pause, so that they share a request."""
        for topics, batches in receivers:
            for batch in chain.from_iterable(map(_Batch.within_limit, batches)):
                self.publisher.submit_copies(
                    topics,
                    batch.records,
                    submission.options,
                    partial(submission.expect_topic_answer, batch.indexes),
                    submission.expect_answer(),
                    has_dedup_ids=batch.has_dedup_ids,
                    lane=lane,
                    delay_s=delay_s,
                )

    def _submit_to_each(
        self, submission: Submission, receivers: list[_Receivers], paced_as: Hashable
    ) -> Steps[None]:
        is_first = True
        for topics, batches in receivers:
            for topic in topics:
                if not is_first:
                    yield
                is_first = False
                for batch in batches:
                    self.publisher.submit(
                        topic,
                        batch.records,
                        submission.options,
                        submission.expect_topic_answer(batch.indexes, topic),
                        has_dedup_ids=batch.has_dedup_ids,
                        fan_out=paced_as,
                        partition=batch.partition,
                    )


def _topics_with_equal_copies(copies: CopiesByRoute) -> Steps[dict[tuple[Route, ...], list[str]]]:
    """Groups the topic ids by the routes that lead to them."""
    routes_by_topic: dict[str, list[Route]] = {}
    for route in copies:
        if len(copies) == 1:
            return {(route,): list(route.topic_ids)}
        for topic_id in route.topic_ids:
            routes_by_topic.setdefault(topic_id, []).append(route)
        if route.extra_copies:
            yield
    topic_ids_by_routes: dict[tuple[Route, ...], list[str]] = {}
    for topic_id, routes in routes_by_topic.items():
        topic_ids_by_routes.setdefault(tuple(routes), []).append(topic_id)
    return topic_ids_by_routes


def _batches(copies: CopiesByRoute, routes: tuple[Route, ...]) -> list[_Batch]:
    """Returns the copies of these routes in the order of their messages."""
    ordered = sorted(chain.from_iterable(map(copies.__getitem__, routes)), key=_index_of)
    batches = []
    for (has_dedup_ids, partition), run in groupby(ordered, _options_of):
        indexes, records, _, _ = zip(*run, strict=True)
        size = sum(map(len, records)) + len(records) * RECORD_OVERHEAD_BYTES
        batches.append(_Batch(list(indexes), list(records), size, has_dedup_ids, partition))
    return batches


def _ordered(
    submission: Submission, placed: dict[_Placement, list[_Receivers]], paced_as: Hashable
) -> Iterator[tuple[Lane, float, list[_Receivers]]]:
    """Yields the receivers of each group, with the lane and the delay of their request.

    If only a few of a wide fan-out's queues have waiting consumers, their copies go first and in a
    lane of their own. The other copies would otherwise decide the latency of those consumers.
    """
    is_withdrawable = submission.sequence.is_withdrawable
    counts = {False: 0, True: 0}  # of topics, by whether consumers wait there
    if paced_as is not None:
        for (is_awaited, _), receivers in placed.items():
            counts[is_awaited] += sum([len(one.topics) for one in receivers])
    awaited_go_first = 0 < counts[True] <= _AWAITED_FRACTION_MAX * counts[False]
    others: dict[int, list[_Receivers]] = {}
    for (is_awaited, group_id), receivers in placed.items():
        if is_awaited and awaited_go_first:
            yield Lane(group_id, (paced_as, "awaited"), is_withdrawable), 0, receivers
        else:
            others.setdefault(group_id, []).extend(receivers)
    delay_s = 0.0
    if awaited_go_first or submission.defers_wide_fan_outs:
        delay_s = min(_DELAY_S_MAX, _DELAY_S_PER_COPY * counts[False])
    for group_id, receivers in others.items():
        yield Lane(group_id, paced_as, is_withdrawable), delay_s, receivers
