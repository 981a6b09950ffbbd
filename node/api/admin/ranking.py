"""Orders topics and subscriptions by size, backlog or rate, for the listings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from node.api.admin.cluster_sample import ClusterSample
from node.api.admin.statistics import AdminStatistics
from node.base.rpc.call import Call
from node.base.rpc.errors import bad_request
from node.base.rpc.paging import PAGE_SIZE_MAX, page_size
from node.base.work.pace import paced
from node.store.metadata.topics.model import STREAM_PLACEHOLDER
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import queues_pb2
from quorumq.v1.queues_pb2 import ListOrder

ListRequest = pb.ListTopicsRequest | pb.ListSubscriptionsRequest | queues_pb2.ListQueuesRequest


class Ranked(NamedTuple):
    """Names a subscription, or a topic if `subscription` is empty."""

    topic: str
    subscription: str = ""


def size_by_name(request: ListRequest) -> int:
    """Returns how many entries to list by name. A ranked list takes them as candidates."""
    return PAGE_SIZE_MAX if request.order else request.page_size


class Ranking:
    """Ranks by the figures that the caller may see, so that the order reveals no others."""

    def __init__(self, statistics: AdminStatistics) -> None:
        self._statistics = statistics

    async def page[T](
        self,
        request: ListRequest,
        listed: Sequence[Ranked],
        select: Callable[[Ranked], Iterable[T]],
        call: Call,
    ) -> list[T]:
        """Returns what `select` yields for the highest entries. Raises RequestRefused.

        `listed` has the request's first matches by name. They are ranked even if the cluster has
        too many topics to sample all, which keeps the list of a narrow search complete.
        """
        if request.order not in ListOrder.values():
            raise bad_request("order", f"{request.order} is not a known order")
        if request.page_token:
            raise bad_request("page_token", "a ranked list has only one page")
        size = page_size(request.page_size)
        names = {one.topic for one in listed}
        sample = await self._statistics.sample_for_ranking(request.order, names, call)
        scores = await _scores(sample, request, call)
        by_name = sorted({*scores, *listed})
        by_score = sorted(by_name, key=lambda one: scores.get(one, ()), reverse=True)
        found: list[T] = []
        async for one in paced(by_score):
            found += select(one)
            if len(found) >= size:
                break
        return found[:size]


async def _scores(
    sample: ClusterSample, request: ListRequest, call: Call
) -> dict[Ranked, tuple[float, ...]]:
    """Returns a sort key for each visible entry. A topic's backlog is the largest among its
    subscriptions."""
    topics = {one.name: one async for one in paced(sample.topics) if call.may_list(one.name, "")}
    of_topics = isinstance(request, pb.ListTopicsRequest)
    backlogs = {Ranked(name): 0 for name in topics} if of_topics else {}
    if isinstance(request, queues_pb2.ListQueuesRequest):  # Any topic may be a stream queue.
        backlogs = {Ranked(name, STREAM_PLACEHOLDER): 0 for name in topics}
    async for one in paced(sample.subscriptions):
        if call.may_list(one.topic, one.name):
            key = Ranked(one.topic, "" if of_topics else one.name)
            backlogs[key] = max(backlogs.get(key, 0), one.backlog_records)
    hidden = pb.TopicStatistics()  # zeros, for a topic that the caller may not describe
    return {
        key: _score(request.order, topics.get(key.topic, hidden), backlog)
        async for key, backlog in paced(list(backlogs.items()))
    }


def _score(order: ListOrder, topic: pb.TopicStatistics, backlog: int) -> tuple[float, ...]:
    if order == queues_pb2.LIST_ORDER_SIZE:
        return topic.stored_bytes, backlog
    if order == queues_pb2.LIST_ORDER_BACKLOG:
        return backlog, topic.stored_bytes
    return topic.appended_per_s, backlog, topic.stored_bytes
