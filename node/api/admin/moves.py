"""Checks the options by which a redrive empties a queue or has another destination."""

from __future__ import annotations

from cluster import features
from cluster.controller.model import OperationKind
from node.api.admin.dead_letter_summary import DeadLetterSummaries
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.runners import PacedItems
from node.delivery.dead_letters.selection import is_move
from node.delivery.dead_letters.targets import TargetFinder
from node.delivery.subscriptions.views import SubscriptionViews
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.survey import is_surveyed, surveyed_topics
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from quorumq.v1 import admin_pb2 as pb

_COUNT_S = 2.0
_TOPICS_PER_TURN = 50
SOURCES_BYTES_MAX = 12_000  # The operation stores their names.
_SEARCH_S = 5.0


class MoveChecks:
    """Validates such a redrive before its operation starts."""

    def __init__(
        self, router: PartitionRouter, access: CatalogAccess, views: SubscriptionViews
    ) -> None:
        self._router = router
        self._access = access
        self._views = views

    async def prepare(self, topic: Topic, wanted: pb.RedriveRequest, deadline: Deadline) -> int:
        """Completes the names in `wanted`, and returns how many records it is expected to move, or
        0 if that is not known. Raises RequestRefused."""
        if bool(wanted.destination_topic) != bool(wanted.destination_subscription):
            raise bad_request("destination_topic", "and destination_subscription go together")
        if not is_move(wanted):
            return 0
        await self._router.ensure_cluster_version(features.LEASE_OPTIONS)
        wanted.allowed_topics[:] = map(full_name, list(wanted.allowed_topics))
        if wanted.destination_topic:
            wanted.destination_topic = full_name(wanted.destination_topic)
            if wanted.discard:
                raise bad_request("destination_topic", "cannot be combined with discard")
            if wanted.destination_topic == topic.name:
                raise bad_request("destination_topic", "is the dead-letter topic itself")
            await self._queue(wanted.destination_topic, wanted.destination_subscription, deadline)
        if not wanted.subscription:
            return 0
        row = await self._queue(topic.name, wanted.subscription, deadline)
        for running in self._access.catalog.running_operations():
            if running.kind == OperationKind.REDRIVE and running.owner == topic.number:
                text = f"{running.operation_id} is moving records of {topic.name}"
                raise RequestRefused("OPERATION_CONFLICT", f"{text}: wait for it, or cancel it")
        describe = pb.DescribeSubscriptionRequest(name=row.subscription_id)
        within = Deadline(min(_COUNT_S, deadline.left_s() / 2))
        answers = await self._router.ask_all(
            topic.group_ids, self._views.describe, describe, within
        )
        found = (one for one in answers if not isinstance(one, RequestRefused))
        count = sum(one.backlog_records + one.leased_records for one in found)
        return min(count, wanted.max_records or count)

    async def _queue(self, topic: str, name: str, deadline: Deadline) -> Subscription:
        _, row = await self._access.subscription(topic, name, None, deadline)
        if row.kind is not SubscriptionKind.QUEUE:
            raise bad_request("subscription", f"{name} of {topic} is of kind STREAM, not QUEUE")
        return row


async def sources_of(
    catalog: TopicCatalog, summaries: DeadLetterSummaries, dead_letter_topic: str, call: Call
) -> list[str]:
    """Returns the topics with a queue whose dead letters can reach this one. All names are full.

    If there are too many topics to search or to return, it returns those that the oldest dead
    letters have come from. Raises RequestRefused.
    """
    finder = TargetFinder(catalog)

    def is_source(topic: Topic | None) -> bool:
        rows = catalog.queues_of(topic.number) if topic else []
        return any(dead_letter_topic in finder.targets_of(row) for row in rows)

    if is_surveyed(catalog):
        topics = PacedItems(await surveyed_topics(catalog), _TOPICS_PER_TURN)
        names = [topic.name async for topic in topics if is_source(topic)]
        if sum(map(_stored_bytes, names)) <= SOURCES_BYTES_MAX:
            return names
    found, room = dict[str, None](), SOURCES_BYTES_MAX
    request = pb.SummarizeDeadLettersRequest(dead_letter_topic=dead_letter_topic)
    within = Deadline(min(_SEARCH_S, Deadline.of(call).left_s() / 4))
    while True:
        page = await summaries.summarize(request, call)
        async for name in PacedItems([one.source_topic for one in page.groups], _TOPICS_PER_TURN):
            is_new = name not in found and is_source(catalog.topic_by_name(name))
            if is_new and (room := room - _stored_bytes(name)) >= 0:
                found[name] = None
        if room < 0 or not (page.next_page_token and within.left_s()):
            return list(found) or [dead_letter_topic]  # An empty list would allow any topic.
        request.page_token = page.next_page_token


def _stored_bytes(name: str) -> int:
    return len(name) + 3
