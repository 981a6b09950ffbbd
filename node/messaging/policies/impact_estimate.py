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
from node.messaging.policies.letters_in_transit import LettersInTransit
from node.messaging.policies.pause_losses import PauseLosses
from node.messaging.policies.questions import Questions
from node.messaging.policies.report import ImpactReport
from node.messaging.policies.route_changes import Route, RouteChanges
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.planned import PlannedCatalog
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
        # Dead letters that are on their way to a queue can exceed its new limit too. This collects
        # the senders of dead letters and the topics that get less room, for impact.py to match.
        self.letters_in_transit = LettersInTransit(new, self.questions)
        self._pause_losses = PauseLosses(self.change, self.report, self.questions)

    async def add_topic(self, old_topic: Topic) -> None:
        """Compares a topic and its queues. It skips those that the change deletes."""
        new_topic = self.new.topic(old_topic.number)
        if new_topic is None:
            return
        if old_topic.is_hidden and not self._activates_copies:
            return
        self._compare_topic(*self.change.topic_versions(old_topic, new_topic))

        # `paced` lets other work run in between, since a topic can have very many queues.
        async for old_row in paced(self.old.queues_of(old_topic.number)):
            new_row = self.new.subscription(old_row.number)
            if new_row is not None and self.change.may_affect_queue(old_row, new_row):
                old_queue = self.change.old_queue(old_row)
                new_queue = self.change.new_queue(new_row)
                self._compare_queue(old_topic, old_queue, new_queue)

    def _compare_topic(self, old: TopicVersion, new: TopicVersion) -> None:
        self.findings.warn_of_skipping_policies(new.subject)
        if old.policies == new.policies and old.row == new.row:
            return
        self.findings.describe_topic(old, new)

        request = stricter.retention_request(old.values(), new.values())
        stricter.set_kept_backlog(request, old.effective_settings(), new.effective_settings())
        stricter.set_cleanup(request, settings_of(old.row), settings_of(new.row))
        has_less_room = request.limits.retention_bytes > 0  # It is set only if it is stricter.
        if has_less_room:
            self.letters_in_transit.add_shrinking(old.row)
        self.questions.ask(old.row, subscription=None, request=request)

    def _compare_queue(self, topic: Topic, old: QueueVersion, new: QueueVersion) -> None:
        """A queue loses messages through a stricter limit or filter. It can also lose the dead
        letters that still wait to leave it, if their route changes."""
        sends_dead_letters = new.settings.keeps_dead_letters
        if sends_dead_letters:  # Even an unchanged queue may send them to a changed one.
            self.letters_in_transit.add_source(topic, new.row)
        may_lose_letters = self.route_changes.affects_waiting_letters(
            namespace_of(topic.name), old.settings, new.settings
        )
        if old.policies == new.policies and old.settings == new.settings and not may_lose_letters:
            return
        self.findings.describe_queue(topic, old, new)

        request = stricter.queue_request(old.values(), new.values())
        stricter.set_ttl(request, old.settings.rules, new.settings.rules, self.change.now_ms)
        stricter.set_filters(request, old.settings, new.settings)
        if subscription_protection(self.new, new.row):
            request.limits.ClearField("idle_expiry_ms")
        request.drops_dead_letters = may_lose_letters
        self._pause_losses.add(topic, old, new, request)
        if stricter.has_less_room(old.values(), new.values()):
            self.letters_in_transit.add_shrinking(topic)
        self.questions.ask(topic, new.row, request)

    def add_stream(self, new_row: Subscription) -> None:
        """A stream subscription loses its unread messages only if it is deleted for being idle."""
        old_row = self.old.subscription(new_row.number)
        topic = self.old.topic(new_row.topic)
        expiry_ms = idle_expiry_ms(new_row.settings)  # 0 means that it never expires.
        if old_row and topic and 0 < expiry_ms < (idle_expiry_ms(old_row.settings) or inf):
            request = PartitionImpactRequest(limits={"idle_expiry_ms": expiry_ms})
            self.questions.ask(topic, new_row, request)

    def add_first_subscription(self, topic: Topic, row: Subscription) -> None:
        """A topic that deletes consumed records loses those that its only subscription skips."""
        queue = self.change.new_queue(row)
        request = stricter.queue_request({}, queue.values() if queue.subject else {})
        request.limits.ClearField("idle_expiry_ms")
        stricter.set_ttl(request, None, queue.settings.rules, self.change.now_ms)
        stricter.set_filters(request, queue_settings(b""), queue.settings)
        start = StartPosition.FromString(row.start)
        if (
            request.limits.ByteSize()
            or request.HasField("filters")
            or not start.HasField("earliest")
        ):
            request.first_start.CopyFrom(start)
            self.questions.ask(topic, None, request)

    def add_exchange(self, namespace: str, name: str) -> None:
        """Compares where an exchange sends the messages that it cannot route."""
        old = self.old.exchange(namespace, name)
        new = self.new.exchange(namespace, name)
        if old is None or new is None:
            return
        alternates = alternates_of(self.new, new)
        if alternates != alternates_of(self.old, old):
            self.findings.describe_exchange(namespace, name, Route(*alternates))
