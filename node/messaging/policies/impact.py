"""Estimates what a change of policies would do to the resources of a namespace.

An estimate has three phases. It compares the settings of each resource before and after the change,
and notes a *question* for each partition whose limits become stricter. It then asks the leaders of
those partitions what they would remove (losses.py). Finally, it adds up the answers.

A *subject* is a resource as policies match it. A queue's `row` is its subscription in the catalog.

Traffic continues meanwhile, so the result is not exact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import cache
from math import inf
from typing import Any, NamedTuple

from node.base.impact_text import described_loss
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.runners import PacedItems
from node.delivery.dead_letters.targets import QueueAddress, address_of
from node.delivery.queue.leader.leader_link import FindQueue
from node.messaging.policies import losses
from node.messaging.policies.advice import DeadLetterDestinations, untiered_warning
from node.messaging.policies.sweeper import REMOVING_FIELDS
from node.messaging.policies.topic_scans import dedicated_topics, shared_topics
from node.messaging.queues.service import NamedQueues
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.earlier_ttls import spares_backlog
from node.store.metadata.policies.exemptions import (
    exclusive_warnings,
    queue_warnings,
    topic_warnings,
    type_warnings,
)
from node.store.metadata.policies.matching import MATCHED_PER_TURN, PolicySet, Subject, policies_of
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS, RETENTION_FIELDS, Settings
from node.store.metadata.policies.queues import (
    dead_letters_expired,
    exclusive_values,
    is_at_least_once,
    strategy_warnings,
    subscription_values,
)
from node.store.metadata.policies.subjects import owning_queue, queue_subject, topic_subject
from node.store.metadata.policies.topics import exchange_subject, exchange_values, topic_values
from node.store.metadata.routing.model import PREDECLARED
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic, namespace_of
from node.store.metadata.topics.subscription_settings import QueueRules, queue_settings
from node.store.metadata.topics.topic_settings import TIERING_FIELDS, asks_for_tiering
from node.store.replica.local import LocalReplica
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb

RESOURCES_MAX = 100
SHARED_QUESTIONS_MAX = 1_000
_UNEXAMINED = "the estimate leaves out {} shared queues and topics, because there are too many"
_WARNINGS_MAX = 10
_ANSWERS_PER_TURN = 1_000
_LENGTHS = ("length_max", "length_bytes_max")
_SUMS = ("deleted_messages", "deleted_bytes", "dead_lettered_messages")


class _Question(NamedTuple):
    """Asks the leader of one partition what a resource would lose there."""

    resource: pb.ResourceImpact
    group_id: int
    request: PartitionImpactRequest


@dataclass(slots=True)
class Estimate:
    """Collects the results for one change, and the questions for the leaders of partitions."""

    before: PolicySet | None  # None if nothing has applied so far, not even own settings
    after: PolicySet
    changed: PolicySet  # those of `after` that `before` lacks
    destinations: Callable[[str], DeadLetterDestinations]  # by namespace
    is_passive: bool  # The topics are hidden or read-only.
    impact: pb.PolicyImpact = field(default_factory=pb.PolicyImpact)
    resources: list[pb.ResourceImpact] = field(default_factory=list)
    questions: list[_Question] = field(default_factory=list)
    warnings: dict[str, None] = field(default_factory=dict)
    # Warnings about settings that do not apply. They do not count towards _WARNINGS_MAX.
    skipped: dict[str, None] = field(default_factory=dict)
    # The dead letters of these resources go to a queue with limits.
    endangered: list[pb.ResourceImpact] = field(default_factory=list)
    unexamined: int = 0  # shared topics that may lose data
    untiered: list[str] = field(default_factory=list)  # Local retention skips these.

    def ask(
        self, resource: pb.ResourceImpact, topic: Topic, request: PartitionImpactRequest
    ) -> None:
        """Notes a question for each partition of the topic, if the request can remove anything."""
        request.is_passive = self.is_passive
        if request.limits.ByteSize() or request.drops_dead_letters or request.counts_deadlines:
            self.resources.append(resource)
            self.questions += (
                _Question(resource, group_id, request) for group_id in topic.group_ids
            )

    def spare_backlog(self, subject: Subject | None, request: PartitionImpactRequest) -> None:
        """Removes a TTL from the request if it applies only to later messages."""
        if self.before is None or self.is_passive or subject is None:
            return
        if spares_backlog(self.before, self.after, subject):
            request.limits.ClearField("message_ttl_ms")

    def note_lost_exchange(self, subject: Subject, resource: pb.ResourceImpact) -> None:
        """Asks for a confirmation if an old policy keeps its dead-letter exchange, but its new rule
        for queue types takes that from the queue."""
        former = self.before.matching(subject).policy if self.before else None
        if former is None or former.matching:
            return
        for policy in self.changed.skipping(subject):
            if policy.name == former.name and policy.settings.HasField("dead_letter_exchange"):
                self.impact.may_delete_data = True
                self.warnings["queues that the policy skips lose its dead-letter exchange"] = None
                resource.settings.append("dead_letter_exchange")

    def endanger(self, resource: pb.ResourceImpact, warning: str) -> None:
        """Notes why the resource's dead letters may be lost, unless the warning is empty."""
        if warning:
            self.warnings[warning] = None
            self.endangered.append(resource)

    def warn_of_skipped(self, warnings: Iterable[str]) -> None:
        self.skipped.update(dict.fromkeys(warnings))

    def queue_change(
        self,
        resource: pb.ResourceImpact,
        namespace: str,
        source: QueueAddress,
        old: Settings,
        new: Settings,
    ) -> PartitionImpactRequest | None:
        """Compares a queue's settings. Returns the request for its leaders, which has the limits
        that become stricter, or None if nothing changes."""
        before = _values(old)
        after = _values(new)
        if before == after:
            return None
        self.impact.changed_queues += 1
        limits = _lowered(before, after, ("message_ttl_ms", "idle_expiry_ms"))
        if not _rejects(after):
            # A length limit that used to refuse messages has dropped none, so it counts as new.
            limits |= _lowered({} if _rejects(before) else before, after, _LENGTHS)
        target = tuple(map(after.get, DEAD_LETTER_FIELDS))
        exchange, key = target
        is_rerouted = target != tuple(map(before.get, DEAD_LETTER_FIELDS))
        reaches_queue = False  # whether removed messages reach a dead-letter queue
        if exchange is not None and (limits or is_rerouted):
            queues, warning = self.destinations(namespace).of(exchange, key)
            reaches_queue = any(one != source for one in queues)  # A cycle discards the letter.
            self.endanger(resource, warning)
        loses_target = is_rerouted and not reaches_queue and "dead_letter_exchange" in before
        stops_waiting = is_at_least_once(old) and not is_at_least_once(new)
        return PartitionImpactRequest(
            limits=pb.PolicySettings(**limits),
            keeps_expired=reaches_queue,
            keeps_excess=reaches_queue,
            drops_dead_letters=stops_waiting or (loses_target and not is_at_least_once(new)),
        )

    def leave_out(self, count: int, *, may_lose: bool) -> None:
        """Notes that this many resources were not examined."""
        self.impact.unexamined_resources = count
        self.unexamined = count if may_lose else 0
        self.warnings = {_UNEXAMINED.format(count): None, **self.warnings}

    def concluded(self) -> pb.PolicyImpact:
        """Returns the totals, with the resources that lose the most messages first."""
        impact = self.impact
        affected = []
        for resource in self.resources:
            may_lose = resource.expires or resource.deleted_messages
            if not may_lose and "idle_expiry_ms" in resource.settings:
                resource.settings.remove("idle_expiry_ms")
            if resource.settings or resource.is_incomplete or resource.is_partial:
                affected.append(resource)
        for name in _SUMS:
            setattr(impact, name, sum(getattr(one, name) for one in affected))
        impact.expiring_queues = sum(one.expires for one in affected)
        impact.incomplete_resources = self.unexamined + sum(r.is_incomplete for r in affected)
        may_delete = (
            impact.deleted_messages or impact.expiring_queues or impact.incomplete_resources
        )
        if may_delete or any(resource.dead_lettered_messages for resource in self.endangered):
            impact.may_delete_data = True
        affected.sort(key=lambda one: (-one.deleted_messages, -one.dead_lettered_messages))
        impact.resources.extend(affected[:RESOURCES_MAX])
        impact.warnings.extend(list(self.warnings)[:_WARNINGS_MAX])
        impact.warnings.extend(self.skipped)
        if self.untiered:
            impact.warnings.append(untiered_warning(self.untiered))
        return impact


class ImpactEstimator:
    """Makes estimates, and answers their questions for the partitions that this node leads."""

    def __init__(self, router: PartitionRouter, queues: NamedQueues, find_queue: FindQueue) -> None:
        self._router = router
        self._catalog = router.catalog
        self._queues = queues
        self._find_queue = find_queue
        self._losses = router.offer("policy.impact", self._losses_here)

    def begin(
        self, before: PolicySet | None, after: PolicySet, *, is_passive: bool = False
    ) -> Estimate:
        @cache
        def destinations(namespace: str) -> DeadLetterDestinations:
            return DeadLetterDestinations(self._catalog, namespace, after, self._is_queue)

        changed = after if before is None else after.without(before)
        return Estimate(before, after, changed, destinations, is_passive)

    def _is_queue(self, key: str) -> object:
        """A hidden queue counts too, since a restore reveals it before it gets dead letters."""
        return self._queues.known(key) or self._catalog.hidden_topic(key)

    def subscription_of(self, key: str) -> Subscription | None:
        queue = self._queues.declarations.directory.get(key)
        return None if queue is None else self._catalog.subscription_by_id(queue.subscription_id)

    def resource_of(self, topic: Topic, row: Subscription) -> pb.ResourceImpact:
        name = self._queues.declarations.directory.name_of(topic.name, row.name)
        return pb.ResourceImpact(queue=name, topic=topic.name, subscription=row.name)

    async def estimate(
        self, namespace: str, before: PolicySet, after: PolicySet, deadline: Deadline
    ) -> pb.PolicyImpact:
        estimate = self.begin(before, after)
        async for topic in dedicated_topics(self._catalog, namespace):
            await self.add_with_queues(estimate, topic)
        await self._add_shared_topics(estimate, namespace, before, Deadline(deadline.left_s() / 2))
        await self._add_exchanges(estimate, namespace, before)
        await self._add_exclusive_queues(estimate, namespace, before)
        await self.ask_leaders(estimate, deadline)
        return estimate.concluded()

    async def estimate_alteration(
        self,
        topic: Topic,
        topic_settings: bytes,
        row: Subscription | None,
        row_settings: bytes,
        deadline: Deadline,
    ) -> pb.PolicyImpact:
        """Estimates new stored settings of a topic and a subscription, under the same policies."""
        catalog = self._catalog
        policies = policies_of(catalog)
        estimate = self.begin(policies, policies)
        subject = topic_subject(catalog, topic)
        before, after = (
            _values(topic_values(one, subject, policies.matching(subject)))
            for one in (topic, replace(topic, settings=topic_settings))
        )
        estimate.ask(pb.ResourceImpact(topic=topic.name), topic, _retention_change(before, after))
        if row is not None and row.kind is SubscriptionKind.QUEUE:
            altered = replace(row, settings=row_settings)
            matched = policies.matching(queue_subject(catalog, row))
            old, new = (subscription_values(catalog, one, matched) for one in (row, altered))
            resource = self.resource_of(topic, row)
            if request := self.subscription_change(estimate, resource, topic, altered, (old, new)):
                resource.expires = request.limits.HasField("idle_expiry_ms")
                estimate.ask(resource, topic, request)
        await self.ask_leaders(estimate, deadline)
        return estimate.concluded()

    async def _add_shared_topics(
        self, estimate: Estimate, namespace: str, former: PolicySet, deadline: Deadline
    ) -> None:
        """Stops at the deadline or after many questions, each of which loads an instance. The
        other topics then count as incomplete, unless no policy there can remove anything."""
        catalog = self._catalog
        unexamined_count = catalog.shared.count_in(namespace)
        questions_max = len(estimate.questions) + SHARED_QUESTIONS_MAX
        async for topic in shared_topics(catalog, namespace):
            if len(estimate.questions) >= questions_max or not deadline.left_s():
                policies = (*former.policies, *estimate.after.policies)
                local = PolicySet(one for one in policies if one.namespace == namespace)
                may_lose = local.sets(*REMOVING_FIELDS, *DEAD_LETTER_FIELDS)
                estimate.leave_out(max(1, unexamined_count), may_lose=may_lose)
                return
            unexamined_count -= 1
            await self.add_with_queues(estimate, topic)

    async def add_with_queues(self, estimate: Estimate, topic: Topic) -> None:
        if estimate.is_passive or not topic.is_hidden:
            self._add_topic(estimate, topic)
            async for row in PacedItems(self._catalog.queues_of(topic.number), MATCHED_PER_TURN):
                self._add_queue(estimate, topic, row)

    def _add_topic(self, estimate: Estimate, topic: Topic) -> None:
        subject = topic_subject(self._catalog, topic)
        matched = estimate.after.matching(subject)
        before = dict[str, Any]()
        after = _values(topic_values(topic, subject, matched))
        if estimate.before is not None:
            estimate.warn_of_skipped(type_warnings(estimate.changed, subject))
            former = estimate.before.matching(subject)
            if former == matched:
                return
            before = _values(topic_values(topic, subject, former))
            estimate.warn_of_skipped(topic_warnings(self._catalog, topic, subject, matched))
            wants_tiering = any(asks_for_tiering(one.settings) for one in matched if one)
            if subject and wants_tiering and after.keys().isdisjoint(TIERING_FIELDS):
                estimate.untiered.append(subject.name)
        if before != after:
            estimate.impact.changed_topics += 1
        request = _retention_change(before, after)
        if estimate.before is None:
            request.counts_deadlines = not owning_queue(self._catalog, topic)
        estimate.ask(pb.ResourceImpact(topic=topic.name), topic, request)

    def _add_queue(self, estimate: Estimate, topic: Topic, row: Subscription) -> None:
        if (subject := queue_subject(self._catalog, row)) is None:
            return
        matched = estimate.after.matching(subject)
        before: Settings = {}
        if estimate.before is not None:
            former = estimate.before.matching(subject)
            if former == matched:
                return
            before = subscription_values(self._catalog, row, former)
            estimate.warn_of_skipped(queue_warnings(self._catalog, row, matched))
        after = subscription_values(self._catalog, row, matched)
        estimate.warn_of_skipped(strategy_warnings(after))
        resource = self.resource_of(topic, row)
        if "dead_letter_exchange" in before and "dead_letter_exchange" not in after:
            estimate.note_lost_exchange(subject, resource)
        if request := self.subscription_change(estimate, resource, topic, row, (before, after)):
            estimate.spare_backlog(subject, request)
            request.counts_deadlines = estimate.before is None
            resource.expires = request.limits.HasField("idle_expiry_ms")
            estimate.ask(resource, topic, request)

    def subscription_change(
        self,
        estimate: Estimate,
        resource: pb.ResourceImpact,
        topic: Topic,
        row: Subscription,
        change: tuple[Settings, Settings],
    ) -> PartitionImpactRequest | None:
        """Works like `Estimate.queue_change`, and allows for the queue's dead-letter topic."""
        before, after = change
        namespace = namespace_of(topic.name)
        source = QueueAddress(topic.name, row.name)
        if request := estimate.queue_change(resource, namespace, source, before, after):
            own = queue_settings(row.settings)
            request.subscription_id = row.subscription_id
            request.keeps_expired |= dead_letters_expired(own, after)
            request.keeps_excess |= bool(own.dead_letter_topic)
            if own.dead_letter_topic and request.limits.ByteSize():
                warning = estimate.destinations(namespace).topic_warning(own.dead_letter_topic)
                estimate.endanger(resource, warning)
        return request

    async def _add_exchanges(self, estimate: Estimate, namespace: str, former: PolicySet) -> None:
        catalog = self._catalog
        names = [row.name for row in catalog.exchanges.values() if row.namespace == namespace]
        async for name in PacedItems((*PREDECLARED, *names), MATCHED_PER_TURN):
            if (exchange := catalog.exchange(namespace, name)) is not None:
                subject = exchange_subject(self._catalog, exchange)
                before, after = (
                    _values(exchange_values(exchange, policies.matching(subject)))
                    for policies in (former, estimate.after)
                )
                if before != after:
                    estimate.impact.changed_exchanges += 1

    async def _add_exclusive_queues(
        self, estimate: Estimate, namespace: str, former: PolicySet
    ) -> None:
        described = await self._queues.describe_exclusive(namespace)
        async for target, info in PacedItems(described, MATCHED_PER_TURN):
            subject = target.subject(self._catalog, info.config)
            matched = estimate.after.matching(subject)
            old = exclusive_values(info.config, former.matching(subject))
            new = exclusive_values(info.config, matched)
            if matched != former.matching(subject):
                estimate.warn_of_skipped(exclusive_warnings(matched))
            source = address_of(self._catalog, namespace, target.name)
            resource = pb.ResourceImpact(queue=info.name)
            request = estimate.queue_change(resource, namespace, source, old, new)
            if request and request.limits.ByteSize():
                estimate.spare_backlog(subject, request)
                resource.MergeFrom(losses.exclusive_losses(info, request))
                estimate.resources.append(resource)

    async def ask_leaders(self, estimate: Estimate, deadline: Deadline) -> None:
        """Asks all questions, and adds each answer to its resource."""
        questions = estimate.questions
        router = self._router
        answers = await ask_all(
            questions,
            lambda one: router.ask(one.group_id, self._losses, one.request, deadline),
            comes_last=lambda one: router.is_leaderless(one.group_id),
        )
        answered = zip(questions, answers, strict=True)
        async for (resource, group_id, _), answer in PacedItems(answered, _ANSWERS_PER_TURN):
            if isinstance(answer, RequestRefused):
                is_gone = router.is_deleted(group_id) or answer.reason == "SUBSCRIPTION_NOT_FOUND"
                resource.is_incomplete |= not is_gone
                resource.expires = False
                continue
            resource.expires &= answer.expires  # A queue expires only if all partitions agree.
            resource.is_incomplete |= answer.is_incomplete
            resource.is_partial |= answer.is_partial
            resource.settings[:] = sorted({*resource.settings, *answer.settings})
            for name in _SUMS:
                setattr(resource, name, getattr(resource, name) + getattr(answer, name))

    async def _losses_here(
        self, local: LocalReplica, request: PartitionImpactRequest
    ) -> pb.ResourceImpact:
        await local.group.read_index()
        if not request.subscription_id:
            expired = losses.stream_deadline_losses(local) if request.counts_deadlines else None
            return expired or losses.topic_losses(self._catalog, local, request.limits)
        if request.is_passive or self._catalog.is_passive(local.topic):
            return await losses.passive_queue_losses(self._catalog, local, request)
        return await losses.queue_losses(
            *self._find_queue(local.group_id, request.subscription_id), request
        )


def refuse_data_loss(impact: pb.PolicyImpact, action: str, flag: str = "allow_data_loss") -> None:
    """Raises RequestRefused if the action needs that field of its request."""
    if impact.may_delete_data:
        text = f"is needed, because {action} {described_loss(impact, is_conditional=True)}"
        raise RequestRefused("OPERATION_CONFLICT", f"{flag} {text}", violations=[(flag, text)])


def _values(settings: Settings) -> dict[str, Any]:
    return {name: one.value for name, one in settings.items()}


def _retention_change(before: dict[str, Any], after: dict[str, Any]) -> PartitionImpactRequest:
    """Returns a request with the retention limits that become stricter. 0 means no limit."""
    old_limits = {name: value for name, value in before.items() if value}
    new_limits = {name: value for name, value in after.items() if value}
    limits = pb.PolicySettings(**_lowered(old_limits, new_limits, RETENTION_FIELDS))
    return PartitionImpactRequest(limits=limits)


def _rejects(values: dict[str, Any]) -> bool:
    """Returns whether a full queue with these settings refuses messages, and so drops none."""
    return QueueRules(overflow=values.get("overflow", 0), length_max=0).rejects_overflow


def _lowered(
    before: dict[str, Any], after: dict[str, Any], names: tuple[str, ...]
) -> dict[str, Any]:
    """Returns those of the named limits that are new or lower afterwards."""
    return {name: after[name] for name in names if after.get(name, inf) < before.get(name, inf)}
