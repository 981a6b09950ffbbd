"""Compares the resources that a change may affect, and collects the results for one preview.

impact.py drives an `Estimate` in three steps:

1. It calls the `add_` methods with each resource that may be affected. They describe what differs
   in `findings`, and put the requests that stricter.py builds into `questions`, unless empty.
2. It sends the questions to the leaders of the partitions.
3. It adds the answers to `report`, which the operator sees.

Throughout, `old` means without the change, and `new` means with it. A *row* is what the catalog
stores for a topic or a queue, and a *version* is a row with its policies applied. A queue is stored
as a subscription of a topic, so a topic and its queues are compared together.

    Change ──► old and new versions ──► Estimate ──► findings ───────────────► report
                                           └───────► questions ──► leaders ──► report
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import NamedTuple

from node.base.work.pace import paced
from node.messaging.policies import stricter
from node.messaging.policies.change import Change, QueueVersion, TopicVersion
from node.messaging.policies.findings import Findings
from node.messaging.policies.pause_losses import PauseLosses
from node.messaging.policies.questions import Questions
from node.messaging.policies.report import ImpactReport
from node.messaging.policies.route_changes import Route, RouteChanges
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.first_subscription import awaits_first_subscription
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.queues import strategy_warnings
from node.store.metadata.policies.subjects import owning_queue, queue_subject
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.protection import subscription_protection
from node.store.metadata.topics.model import Subscription, Topic, namespace_of
from node.store.metadata.topics.subscription_settings import idle_expiry_ms, queue_settings
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1.messaging_pb2 import StartPosition


class PlannedChange(NamedTuple):
    """Describes a change that takes place at `now_ms`, by the catalog that it leaves."""

    catalog: PlannedCatalog
    now_ms: int
    namespaces: Collection[str] = ()  # in which it may affect any queue


class Estimate:
    """Compares two catalogs for one change, which takes place at `now_ms`.

    A topic is hidden from clients while it is being restored, and a change of policies ignores it.
    With `activates_copies`, the change ends that restore or a mirror, so such topics count.
    """

    def __init__(
        self,
        old: TopicCatalog,
        new: PlannedCatalog,
        now_ms: int,
        *,
        activates_copies: bool = False,
    ) -> None:
        self.old = old
        self.new = new
        self._activates_copies = activates_copies
        # This applies the old or the new policies to a row of the catalog.
        self.change = Change(old, new, now_ms)
        self.report = ImpactReport()
        self.questions = Questions(new, self.report, is_passive=activates_copies)
        # This compares where dead letters go: messages that a queue gives up and sends elsewhere.
        self.route_changes = RouteChanges(old, new, self.report)
        # This writes to the report what needs no leader: counts and warnings.
        self.findings = Findings(self.change, self.report, self.route_changes, self.questions)
        # Dead letters that are on their way to a queue can exceed its new limit too.
        self.senders: list[tuple[Topic, Subscription]] = []  # the queues that send dead letters
        self.shrinking: set[str] = set()  # the topics that get less room, or whose queues do
        self._pause_losses = PauseLosses(self.change, self.report, self.questions)

    async def add_topic(self, old_topic: Topic) -> None:
        """Compares a topic and its queues. It skips those that the change deletes."""
        new_topic = self.new.topic(old_topic.number)
        if new_topic is None:
            return
        if old_topic.is_hidden and not self._activates_copies:
            return
        self._compare_topic(*self.change.topic_versions(old_topic, new_topic))

        for added in self.new.added_subscriptions(old_topic):
            if added.start and awaits_first_subscription(self.old, old_topic):
                self._add_first_subscription(old_topic, added)

        # `paced` lets other work run in between, since a topic can have very many queues.
        async for old_row in paced(self.old.queues_of(old_topic.number)):
            new_row = self.new.subscription(old_row.number)
            # No policy matches a queue without a subject.
            if new_row and (new_row != old_row or queue_subject(self.new, new_row)):
                old_queue = QueueVersion(self.old, old_row)
                self._compare_queue(old_topic, old_queue, QueueVersion(self.new, new_row))

    def _compare_topic(self, old: TopicVersion, new: TopicVersion) -> None:
        self.findings.warn_of_skipping_policies(new.subject)
        if old.policies == new.policies and old.row == new.row:
            return
        self.findings.describe_topic(old, new)

        request = stricter.retention_request(old.values, new.values)
        stricter.set_kept_backlog(request, old.effective_settings(), new.effective_settings())
        stricter.set_cleanup(request, settings_of(old.row), settings_of(new.row))
        if request.limits.retention_bytes:  # It is set only if it is stricter.
            self.shrinking.add(old.row.name)
        self.questions.ask(old.row, subscription=None, request=request)

    def _compare_queue(self, topic: Topic, old: QueueVersion, new: QueueVersion) -> None:
        """A queue loses messages through a stricter limit or filter. It can also lose the dead
        letters that still wait to leave it, if their route changes."""
        if new.settings.keeps_dead_letters:  # An unchanged queue may send them to a changed one.
            self.senders.append((topic, new.row))
        may_lose_letters = self.route_changes.affects_waiting_letters(
            namespace_of(topic.name), old.settings, new.settings
        )
        if old.policies == new.policies and old.settings == new.settings and not may_lose_letters:
            return
        self.findings.describe_queue(topic, old, new)

        request = stricter.queue_request(old.values, new.values)
        stricter.set_ttl(request, old.settings.rules, new.settings.rules, self.change.now_ms)
        stricter.set_filters(request, old.settings, new.settings)
        if subscription_protection(self.new, new.row):
            request.limits.ClearField("idle_expiry_ms")
        request.drops_dead_letters = may_lose_letters
        self._pause_losses.add(topic, old, new, request)
        if stricter.has_less_room(old.values, new.values):
            self.shrinking.add(topic.name)
        self.questions.ask(topic, new.row, request)

    def add_stream(self, new_row: Subscription) -> None:
        """A stream subscription loses its unread messages only if it is deleted for being idle."""
        old_row = self.old.subscription(new_row.number)
        topic = self.old.topic(new_row.topic)
        expiry_ms = idle_expiry_ms(new_row.settings)  # 0 means that it never expires.
        if old_row and topic and 0 < expiry_ms < (idle_expiry_ms(old_row.settings) or inf):
            request = PartitionImpactRequest(limits={"idle_expiry_ms": expiry_ms})
            self.questions.ask(topic, new_row, request)

    async def add_activated_topic(self, topic: Topic) -> None:
        """Nothing has been removed from a restored or mirrored topic so far. Every limit therefore
        counts as new, and so does the deadline of each message."""
        _, version = self.change.topic_versions(topic, topic)
        self.report.impact.changed_topics += bool(version.values)
        request = stricter.retention_request({}, version.values)
        settings = version.effective_settings()
        stricter.set_kept_backlog(request, settings, settings)
        request.counts_deadlines = not owning_queue(self.old, topic)  # Its queue would count them.
        self.questions.ask(topic, None, request)
        async for listed in paced(self.new.queues_of(topic.number)):
            row = self.new.subscription(listed.number)  # It may have changed during a pause.
            if row is None or (queue := QueueVersion(self.new, row)).subject is None:
                continue
            self.report.warn_of_skipped(strategy_warnings(queue.values_with_sources))
            self.findings.describe_queue_values(namespace_of(topic.name), {}, queue.values)
            request = self._request_for_all_limits(queue)
            request.counts_deadlines = True
            request.drops_dead_letters = queue.settings.keeps_dead_letters  # They begin to move.
            self.questions.ask(topic, row, request)

    def _add_first_subscription(self, topic: Topic, row: Subscription) -> None:
        """A topic that deletes consumed records loses those that its only subscription skips."""
        queue = QueueVersion(self.new, row)
        request = self._request_for_all_limits(queue)
        request.limits.ClearField("idle_expiry_ms")
        stricter.set_filters(request, queue_settings(b""), queue.settings)
        start = StartPosition.FromString(row.start)
        has_limits = request.limits.ByteSize() or request.HasField("filters")
        if has_limits or not start.HasField("earliest"):
            request.first_start.CopyFrom(start)
            self.questions.ask(topic, None, request)

    def _request_for_all_limits(self, queue: QueueVersion) -> PartitionImpactRequest:
        request = stricter.queue_request({}, queue.values)
        stricter.set_ttl(request, None, queue.settings.rules, self.change.now_ms)
        return request

    def add_exchange(self, namespace: str, name: str) -> None:
        """Compares where an exchange sends the messages that it cannot route."""
        old = self.old.exchange(namespace, name)
        new = self.new.exchange(namespace, name)
        if old is None or new is None:
            return
        alternates = alternates_of(self.new, new)
        if alternates != alternates_of(self.old, old):
            self.report.impact.changed_exchanges += 1
            self.route_changes.note_new_route(f"{namespace} {name}", namespace, Route(*alternates))
