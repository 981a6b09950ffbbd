"""Collects what an estimate has to ask the leaders of partitions."""

from __future__ import annotations

from typing import NamedTuple

from node.messaging.policies.report import ImpactReport
from node.messaging.queues.replicated.directory import QueueDirectory
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.queues import settings_with_policies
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

    def __init__(self, new: PlannedCatalog, report: ImpactReport) -> None:
        self.by_id: dict[str, Question] = {}  # by the id of the subscription or topic
        self.subjects: dict[str, tuple[Topic, Subscription | None]] = {}  # of the report's lines
        self._new = new
        self._report = report
        self._queue_names = QueueDirectory(new)

    def ask(
        self, topic: Topic, subscription: Subscription | None, request: PartitionImpactRequest
    ) -> None:
        """Adds a question about a topic or a subscription, unless it cannot remove anything."""
        asked = {field.name for field, _ in request.ListFields()} - {"limits"}
        if not (asked or request.limits.ByteSize()):
            return
        request.is_passive = self._new.activates_copies
        if subscription is not None:
            # The leader knows only the old settings, so the request carries the new ones.
            settings = settings_with_policies(self._new, subscription)
            request.subscription_id = subscription.subscription_id
            request.keeps_expired = settings.gives_up_expired
            request.keeps_excess = settings.keeps_dead_letters
            request.lists_letters = settings.keeps_dead_letters
        resource = self.report_line(topic, subscription)
        resource.expires = request.limits.HasField("idle_expiry_ms")  # until a leader disagrees
        self.by_id[_key(topic, subscription)] = Question(topic, subscription, request)

    def ask_for_letters(self, topic: Topic, subscription: Subscription) -> None:
        """Has the leaders count the dead letters that wait to leave a subscription."""
        request = self.request_of(topic, subscription)
        request.drops_dead_letters = True
        self.ask(topic, subscription, request)

    def report_line(self, topic: Topic, subscription: Subscription | None) -> pb.ResourceImpact:
        """Returns the report's line for a topic or a subscription, and adds it if necessary."""
        resource = pb.ResourceImpact(topic=topic.name)
        if subscription is not None:
            resource.queue = self._queue_names.name_of(topic.name, subscription.name)
            resource.subscription = subscription.name
        key = _key(topic, subscription)
        self.subjects[key] = topic, subscription
        return self._report.resources.setdefault(key, resource)

    def request_of(self, topic: Topic, subscription: Subscription | None) -> PartitionImpactRequest:
        """Returns what is asked so far. The caller extends it, and passes it to `ask`."""
        question = self.by_id.get(_key(topic, subscription))
        return question.request if question else PartitionImpactRequest()


def _key(topic: Topic, subscription: Subscription | None) -> str:
    return subscription.subscription_id if subscription else topic.topic_id
