"""Compares the resources that a change may affect, and collects the results for one preview.

impact.py drives an `Estimate` in three steps:

1. It calls the `add_` methods with each resource that may be affected. They describe what differs
   in `findings`, and put the requests that estimate.py returns into `questions`, unless empty.
2. It sends the questions to the leaders of the partitions.
3. It adds the answers to `report`, which the operator sees.

Throughout, `old` means without the change, and `new` means with it. A *row* is what the catalog
stores for a topic or a queue, and a *version* is a row with its policies applied. A queue is stored
as a subscription of a topic, so a topic and its queues are compared together.

    Change ──► old and new versions ──► Estimate ──► findings ───────────────► report
                                           └───────► questions ──► leaders ──► report
"""

from __future__ import annotations

from node.base.work.pace import paced
from node.messaging.policies import stricter
from node.messaging.policies.change import Change, QueueVersion, TopicVersion
from node.messaging.policies.estimate import (
    request_for_queue,
    request_for_stream,
    request_for_topic,
)
from node.messaging.policies.findings import Findings
from node.messaging.policies.letters_in_transit import LettersInTransit
from node.messaging.policies.pause_losses import PauseLosses
from node.messaging.policies.questions import Questions
from node.messaging.policies.report import ImpactReport
from node.messaging.policies.route_changes import Route, RouteChanges
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.protection import Protection, records_protection, subscription_protection
from node.store.metadata.topics.model import Subscription, Topic, namespace_of


class Estimate:
    """Compares two catalogs for one change, which takes place at `now_ms`.

    A topic is hidden from clients while it is being restored, and a change of policies ignores it.
    With `activates_copies`, the change ends that restore or a mirror, so such topics count.

    `counts_own_settings` also compares the settings that no policy can set, such as compaction.
    """

    def __init__(
        self,
        old: TopicCatalog,
        new: PlannedCatalog,
        now_ms: int,
        *,
        activates_copies: bool = False,
        counts_own_settings: bool = False,
    ) -> None:
        self.old = old
        self.new = new
        self._activates_copies = activates_copies
        self._counts_own_settings = counts_own_settings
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

    def protection_of(self, key: str) -> Protection | None:
        """Returns what protects the resource with this key in the report, before the change.

        A copy that becomes active only gets the limits that its original has had.
        """
        if self._activates_copies:
            return None
        if (row := self.old.subscription_by_id(key)) is not None:
            return subscription_protection(self.old, row)
        topic = self.old.topic_by_id(key)
        return None if topic is None else records_protection(self.old, topic)

    def _compare_topic(self, old: TopicVersion, new: TopicVersion) -> None:
        self.findings.warn_of_skipping_policies(new.subject)
        if old.policies == new.policies and old.row == new.row:
            return
        self.findings.describe_topic(old, new)

        request = request_for_topic(old, new, counts_own_settings=self._counts_own_settings)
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

        request = request_for_queue(
            old, new, now_ms=self.change.now_ms, counts_own_settings=self._counts_own_settings
        )
        if subscription_protection(self.new, new.row):
            request.limits.ClearField("idle_expiry_ms")
        request.drops_dead_letters = may_lose_letters
        self._pause_losses.add(topic, old, new, request)
        if stricter.has_less_room(old.values(), new.values()):
            self.letters_in_transit.add_shrinking(topic)
        self.questions.ask(topic, new.row, request)

    def add_stream(self, new_row: Subscription) -> None:
        """Compares a stream subscription that the change alters."""
        old_row = self.old.subscription(new_row.number)
        topic = self.old.topic(new_row.topic)
        if old_row is not None and topic is not None:
            self.questions.ask(topic, new_row, request_for_stream(old_row, new_row))

    def add_exchange(self, namespace: str, name: str) -> None:
        """Compares where an exchange sends the messages that it cannot route."""
        old = self.old.exchange(namespace, name)
        new = self.new.exchange(namespace, name)
        if old is None or new is None:
            return
        alternates = alternates_of(self.new, new)
        if alternates != alternates_of(self.old, old):
            self.findings.describe_exchange(namespace, name, Route(*alternates))
