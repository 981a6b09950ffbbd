"""Compares the resources that a change may affect, and collects the results for one preview.

impact.py drives an `Estimate` in three steps:

1. It calls the `add_` methods with each resource that may be affected. They write what differs to
   `report`, and put the requests that stricter.py builds into `questions`, unless empty.
2. It sends the questions to the leaders of the partitions.
3. It adds the answers to `report`, which the operator sees.

Throughout, `old` means without the change, and `new` means with it. A *row* is what the catalog
stores for a topic or a queue, and a *version* is a row with its policies applied. A queue is stored
as a subscription of a topic, so a topic and its queues are compared together.

    Change ──► old and new versions ──► Estimate ──► counts and warnings ─────► report
                                           └───────► questions ──► leaders ──► report
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache, partial
from math import inf
from typing import NamedTuple

from node.base.work.pace import paced
from node.delivery.dead_letters.targets import sending_streams
from node.messaging.policies import stricter
from node.messaging.policies.advice import target_warning
from node.messaging.policies.backlog import TTL
from node.messaging.policies.change import Change, QueueVersion, TopicVersion
from node.messaging.policies.losses import exclusive_losses
from node.messaging.policies.pause_losses import PauseLosses
from node.messaging.policies.questions import Questions
from node.messaging.policies.report import ImpactReport
from node.messaging.policies.route_changes import Route, RouteChanges, dead_letter_route
from node.messaging.policies.stricter import Values, plain_values
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.first_subscription import awaits_first_subscription
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies import exemptions
from node.store.metadata.policies.earlier_ttls import keeps_expiries
from node.store.metadata.policies.matching import Subject
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS
from node.store.metadata.policies.queues import exclusive_values, strategy_warnings
from node.store.metadata.policies.subjects import owning_queue
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.protection import records_protection
from node.store.metadata.topics.model import Subscription, Topic, namespace_of
from node.store.metadata.topics.subscription_settings import idle_expiry_ms, queue_settings
from node.store.metadata.topics.topic_settings import TIERING_FIELDS, asks_for_tiering, settings_of
from node.v1.definitions_pb2 import StoredRedisKey
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.messaging_pb2 import StartPosition
from quorumq.v1.queues_pb2 import QueueInfo


class PlannedChange(NamedTuple):
    """Describes a change that takes place at `now_ms`, by the catalog that it leaves."""

    catalog: PlannedCatalog
    now_ms: int
    namespaces: Collection[str] = ()  # in which it may affect any queue


class Estimate:
    """Compares two catalogs for one change, which takes place at `now_ms`.

    A topic is hidden from clients while it is being restored, and a change of policies ignores it.
    If `new.activates_copies`, the change ends that restore or a mirror, so such topics count.
    """

    def __init__(self, old: TopicCatalog, new: PlannedCatalog, now_ms: int) -> None:
        self.old = old
        self.new = new
        # This applies the old or the new policies to a row of the catalog.
        self.change = Change(old, new, now_ms)
        self.report = ImpactReport()
        self.questions = Questions(new, self.report)
        # This compares where dead letters go: messages that a queue gives up and sends elsewhere.
        self.route_changes = RouteChanges(old, new, self.report)
        self._target_warning = cache(partial(target_warning, new))  # Many queues share a route.
        # Dead letters that are on their way to a queue can exceed its new limit too.
        self.senders: list[tuple[Topic, Subscription]] = []  # those that send dead letters
        self.shrinking: set[str] = set()  # the topics that get less room, or whose queues do
        self._added = set[int]()  # the numbers of the topics that have been compared
        self.counts_lifting = False  # The expiries that a lifted protection releases count as new.
        self._pause_losses = PauseLosses(self.change, self.report, self.questions)

    async def add_topic(self, old_topic: Topic) -> None:
        """Compares a topic and its queues, once. It skips those that the change deletes."""
        new_topic = self.new.topic(old_topic.number)
        if new_topic is None or old_topic.number in self._added:
            return
        if old_topic.is_hidden and not self.new.activates_copies:
            return
        self._added.add(old_topic.number)
        self._compare_topic(*self.change.topic_versions(old_topic, new_topic))

        for added in self.new.added_subscriptions(old_topic):
            if added.start and awaits_first_subscription(self.old, old_topic):
                self._add_first_subscription(old_topic, added)

        # `paced` lets other work run in between, since a topic can have very many queues.
        async for old_row in paced(self.old.queues_of(old_topic.number)):
            if new_row := self.new.subscription(old_row.number):
                old_queue = QueueVersion(self.old, old_row)
                self._compare_queue(old_topic, old_queue, QueueVersion(self.new, new_row))
        async for new_stream in paced(sending_streams(self.new, new_topic)):
            if old_stream := self.old.subscription(new_stream.number):
                self._compare_stream_route(old_topic, old_stream, new_stream)

    def _compare_stream_route(self, topic: Topic, old: Subscription, new: Subscription) -> None:
        """A stream's dead letters wait like those of a queue, but no limit adds to them."""
        self.senders.append((topic, new))
        settings = queue_settings(old.settings), queue_settings(new.settings)
        if self.route_changes.affects_waiting_letters(namespace_of(topic.name), *settings):
            self.questions.ask_for_letters(topic, new)

    def _compare_topic(self, old: TopicVersion, new: TopicVersion) -> None:
        self._warn_of_skipping_policies(new.subject)
        is_key = StoredRedisKey.FromString(old.row.settings).HasField("redis_key")
        was_spared = self.counts_lifting and is_key and records_protection(self.old, old.row)
        may_expire = bool(was_spared) and not records_protection(self.new, new.row)
        if old.policies == new.policies and old.row == new.row and not may_expire:
            return
        warnings = exemptions.topic_warnings(self.new, new.row, new.subject, new.policies)
        self.report.warn_of_skipped(warnings)
        wants_tiering = any(asks_for_tiering(one.settings) for one in new.policies if one)
        if new.subject and wants_tiering and new.values.keys().isdisjoint(TIERING_FIELDS):
            self.report.untiered.append(new.subject.name)
        if old.values != new.values:
            self.report.impact.changed_topics += 1

        request = stricter.retention_request(old.values, new.values)
        request.counts_deadlines = may_expire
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
        self._describe_queue(topic, old, new)

        old_values = old.values if self.counts_lifting else plain_values(old.values_with_sources)
        request = stricter.queue_request(old_values, new.values)
        stricter.set_ttl(request, old.settings.rules, new.settings.rules, self.change.now_ms)
        stricter.set_filters(request, old.settings, new.settings)
        request.drops_dead_letters = may_lose_letters
        self._pause_losses.add(topic, old, new, request)
        if stricter.has_less_room(old.values, new.values):
            self.shrinking.add(topic.name)
        self.questions.ask(topic, new.row, request)

    def add_stream(self, new_row: Subscription) -> None:
        """A stream subscription loses unread messages if it is deleted for being idle, or if
        retention deletes them during a pause."""
        old_row = self.old.subscription(new_row.number)
        topic = self.old.topic(new_row.topic)
        if old_row is None or topic is None:
            return
        request = self.questions.request_of(topic, new_row)
        expiry_ms = idle_expiry_ms(new_row.settings)  # 0 means that it never expires.
        if 0 < expiry_ms < (idle_expiry_ms(old_row.settings) or inf):
            request.limits.idle_expiry_ms = expiry_ms
        old = QueueVersion(self.old, old_row)
        self._pause_losses.add(topic, old, QueueVersion(self.new, new_row), request)
        self.questions.ask(topic, new_row, request)

    async def add_activated_topic(self, topic: Topic) -> None:
        """Nothing has been removed from a restored or mirrored topic so far. Every limit therefore
        counts as new, and so does the deadline of each message."""
        _, version = self.change.topic_versions(topic, topic)
        self.report.impact.changed_topics += bool(version.values)
        request = stricter.retention_request({}, version.values)
        settings = version.effective_settings()
        stricter.set_kept_backlog(request, settings, settings)
        is_owned = owning_queue(self.old, topic)  # Its queue would count the deadlines.
        request.counts_deadlines = not (is_owned or records_protection(self.new, topic))
        self.questions.ask(topic, None, request)
        async for listed in paced(self.new.queues_of(topic.number)):
            row = self.new.subscription(listed.number)  # It may have changed during a pause.
            if row is None or (queue := QueueVersion(self.new, row)).subject is None:
                continue
            self.report.warn_of_skipped(strategy_warnings(queue.values_with_sources))
            self._describe_values(namespace_of(topic.name), {}, queue.values)
            request = self._request_for_all_limits(queue)
            request.counts_deadlines = True
            request.drops_dead_letters = queue.settings.keeps_dead_letters  # They begin to move.
            self.questions.ask(topic, row, request)
        async for row in paced(sending_streams(self.new, topic)):
            self.questions.ask_for_letters(topic, row)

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

    def add_exclusive_queue(self, subject: Subject, info: QueueInfo) -> None:
        """Such a queue has no leader to ask, so `info` provides the answer at once."""
        self._warn_of_skipping_policies(subject)
        old_policies = self.change.old_policies.matching(subject)
        new_policies = self.change.new_policies.matching(subject)
        if old_policies == new_policies:
            return
        self.report.warn_of_skipped(exemptions.exclusive_warnings(new_policies))
        old_values = plain_values(exclusive_values(info.config, old_policies))
        new_values = plain_values(exclusive_values(info.config, new_policies))
        self._describe_values(subject.namespace, old_values, new_values)

        request = stricter.queue_request(old_values, new_values)
        if keeps_expiries(new_policies):  # The new TTL applies only to later messages.
            request.limits.ClearField(TTL)
        elif keeps_expiries(old_policies) and TTL in new_values:  # It now applies to all.
            request.limits.message_ttl_ms = new_values[TTL]
        if request.limits.ByteSize():
            key = f"{subject.namespace}/{info.name}"
            # `add_answer` clears `expires` unless the answer confirms that the queue would expire.
            self.report.resources[key] = pb.ResourceImpact(queue=info.name, expires=True)
            self.report.add_answer(key, exclusive_losses(info, request))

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

    # --- what the catalogs show without a question to any leader ---------------------------------

    def _warn_of_skipping_policies(self, subject: Subject | None) -> None:
        """Warns of changed policies that match a resource's name, but not its type."""
        self.report.warn_of_skipped(exemptions.type_warnings(self.change.changed_policies, subject))

    def _describe_queue(self, topic: Topic, old: QueueVersion, new: QueueVersion) -> None:
        namespace = namespace_of(topic.name)
        self.report.warn_of_skipped(exemptions.queue_warnings(self.new, new.row, new.policies))
        self.report.warn_of_skipped(strategy_warnings(new.values_with_sources))
        if "dead_letter_exchange" in old.values and "dead_letter_exchange" not in new.values:
            self._check_lost_exchange(topic, new)
        new_route = dead_letter_route(new.settings)
        if new_route != dead_letter_route(old.settings):
            self.route_changes.note_new_route(f"{topic.name} {old.row.name}", namespace, new_route)
        self._describe_values(namespace, old.values, new.values)

    def _describe_values(self, namespace: str, old: Values, new: Values) -> None:
        """Counts a queue whose settings differ, and checks where its dead letters will go."""
        if old != new:
            self.report.impact.changed_queues += 1
        if (exchange := new.get("dead_letter_exchange")) is None:
            return
        has_new_route = any(old.get(name) != new.get(name) for name in DEAD_LETTER_FIELDS)
        if has_new_route or stricter.queue_limits(old, new):
            key = new.get("dead_letter_routing_key")
            self.report.warn(self._target_warning(namespace, exchange, key))

    def _check_lost_exchange(self, topic: Topic, queue: QueueVersion) -> None:
        """Requires a confirmation if a queue loses its dead-letter exchange unexpectedly.

        Policies from earlier releases apply to queues of every type. When such a policy is saved
        again, it can begin to skip the queue, although it still names the exchange.
        """
        old_policy = self.change.old_policies.matching(queue.subject).policy
        if old_policy is None or old_policy.matching != pb.POLICY_MATCHING_UNSPECIFIED:
            return
        for policy in self.change.changed_policies.skipping(queue.subject):
            if policy.name == old_policy.name and policy.settings.HasField("dead_letter_exchange"):
                self.report.impact.may_delete_data = True
                self.report.warn("queues that the policy skips lose its dead-letter exchange")
                self.questions.report_line(topic, queue.row).settings.append("dead_letter_exchange")
