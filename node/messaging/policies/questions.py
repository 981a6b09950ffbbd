"""Collects what an estimate has to ask the leaders of partitions."""

from __future__ import annotations

from typing import NamedTuple

from node.messaging.policies import stricter
from node.messaging.policies.report import ImpactReport
from node.messaging.queues.replicated.directory import QueueDirectory
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import (
    settings_with_policies,
)
from node.store.metadata.topics.model import Subscription, Topic
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb


class Question(NamedTuple):
    """A request for the leader of each partition of a topic."""

    topic: Topic
    subscription: Subscription | None  # None if the question concerns the topic itself
    request: PartitionImpactRequest


class Questions:
    """Holds the questions about one change, and gives each a line in the report for its answers."""

    def __init__(self, new: TopicCatalog, report: ImpactReport, *, is_passive: bool) -> None:
        self.by_id: dict[str, Question] = {}  # by the id of the subscription or topic
        self._new = new
        self._report = report
        self._is_passive = is_passive
        self._queue_names = QueueDirectory(new)

    def ask(
        self, topic: Topic, subscription: Subscription | None, request: PartitionImpactRequest
    ) -> None:
        """Adds a question about a topic or a subscription, unless it cannot remove anything."""
        has_limits = (
            request.limits.ByteSize() or request.strands_keys or stricter.has_own_settings(request)
        )
        if not (has_limits or request.drops_dead_letters or request.counts_deadlines):
            return
        request.is_passive = self._is_passive
        if subscription is not None:
            # The leader knows only the old settings, so the request carries the new ones.
            settings = settings_with_policies(self._new, subscription)
            request.subscription_id = subscription.subscription_id
            request.keeps_expired = settings.gives_up_expired
            request.keeps_excess = settings.keeps_dead_letters
            request.lists_letters = settings.keeps_dead_letters
        resource = self.report_line(topic, subscription)
        resource.expires = request.limits.HasField("idle_expiry_ms")  # until a leader disagrees
        key = request.subscription_id or topic.topic_id
        self.by_id[key] = Question(topic, subscription, request)

    def report_line(self, topic: Topic, subscription: Subscription | None) -> pb.ResourceImpact:
        """Returns the report's line for a topic or a subscription, and adds it if necessary."""
        resource = pb.ResourceImpact(topic=topic.name)
        if subscription is None:
            return self._report.resources.setdefault(topic.topic_id, resource)
        resource.queue = self._queue_names.name_of(topic.name, subscription.name)
        resource.subscription = subscription.name
        return self._report.resources.setdefault(subscription.subscription_id, resource)
