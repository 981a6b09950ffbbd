"""Refuses the changes by which a protected queue or topic would lose messages.

The loss can be indirect, since any change of a route can set waiting dead letters in motion. They
may push out the backlog of a protected queue, or leave one for a queue that discards them.

No consent overrides this. The catalog before the change decides what is protected, so one request
cannot both lift the protection and delete.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import cache
from math import inf

from cluster.controller.commands import CatalogCommand
from node.base.impact_text import add_up, described_loss
from node.base.rpc.call import Deadline
from node.base.rpc.errors import protection_refusal
from node.delivery.dead_letters.targets import TargetFinder, senders_in
from node.log.events.service import EventLog
from node.messaging.policies.advice import removing_settings
from node.messaging.policies.change import Change
from node.messaging.policies.impact import ImpactEstimator
from node.messaging.policies.impact_estimate import Estimate, PlannedChange
from node.messaging.policies.losses import LENGTHS
from node.messaging.policies.stricter import LOOK_AHEAD_MS, look_ahead
from node.messaging.policies.sweeper import REMOVING_FIELDS
from node.messaging.policies.topic_scans import ProtectedSenders, all_topics
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.resources import Target
from node.store.metadata.objects.commands import ChangeQueue, DeclareQueue
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.matching import only_protects
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.protection import (
    Protection,
    own_expiry_ms,
    records_protection,
    subscription_protection,
)
from node.store.metadata.protection_checks import protection_of, refusal_by
from node.store.metadata.routing import commands as r
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic, namespace_of
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.policies_pb2 import PolicyImpact


class _LetterPaths:
    """Follows dead letters through a planned catalog, as far as limits act on them."""

    def __init__(self, new: PlannedCatalog) -> None:
        self._new = new
        self._finder = TargetFinder(new)
        self.displaced_by = cache(self._displaced_by)  # Many queues have the same targets.

    def opened(self) -> set[str]:
        """Returns the topics with limits that waiting letters may reach only after the change."""
        new = self._new
        names = {name for route in new.changed_routes for name in self._finder.topics_behind(route)}
        rows = filter(self._begins_to_accept, filter(None, new.planned_subscriptions.values()))
        numbers = {row.topic for row in rows} | {topic.number for topic in new.added_topics()}
        topics = *map(new.topic_by_name, names), *map(new.topic, numbers)
        return {topic.name for topic in topics if topic and self._limits_of(topic)}

    def targets_of(self, topic: Topic) -> list[str]:
        rows = senders_in(self._new, topic)
        return sorted({name for row in rows for name in self._finder.targets_of(row)})

    def displaced_from(self, topic: Topic) -> Protection | None:
        return next(iter(self.displaced_by(*self.targets_of(topic))), None)

    def _displaced_by(self, *topic_names: str) -> list[Protection]:
        """Returns what protects the messages that letters for these topics can push out."""
        names = list(topic_names)
        found = []
        for topic in filter(None, map(self._new.topic_by_name, names)):  # The list grows.
            if limits := self._limits_of(topic):
                if not limits.isdisjoint((*LENGTHS, "retention_bytes")):
                    found.append(records_protection(self._new.base, topic))
                names += [name for name in self.targets_of(topic) if name not in names]
        return list(filter(None, found))

    def _begins_to_accept(self, row: Subscription) -> bool:
        if (old := self._new.base.subscription(row.number)) is None:
            return row.kind is SubscriptionKind.QUEUE
        before = settings_with_policies(self._new.base, old).rules
        after = settings_with_policies(self._new, row).rules
        return bool(before and before.rejects_overflow and after and after.drops_head)

    def _limits_of(self, topic: Topic) -> set[str]:
        """Returns the settings by which a topic or its queues may remove messages."""
        settings = effective_settings(self._new, topic)
        names = {"retention_bytes"} if settings.retention_bytes else set()
        if 0 < settings.retention_ms <= LOOK_AHEAD_MS:
            names.add("retention_ms")
        rows = self._new.queues_of(topic.number)
        return names.union(*(removing_settings(self._new, row, sender_waits=True) for row in rows))


@dataclass(eq=False, repr=False)
class ProtectedLosses:
    """Makes the estimates that only protection needs. Its methods raise RequestRefused."""

    catalog: TopicCatalog
    senders: ProtectedSenders
    estimator: ImpactEstimator
    events: EventLog
    wall_ms: Callable[[], int]
    spread: Callable[[], Awaitable[object]]  # waits for other nodes to see a change of the catalog

    async def check(
        self, planned: PlannedChange, deadline: Deadline, may_name: Callable[[str], bool] = bool
    ) -> None:
        """Unlike a preview, which leaves some out if there are very many, it examines every topic
        that is protected, or whose dead letters can reach one that is."""
        self._refuse_shorter_expiry(planned.catalog)
        estimate = Estimate(self.catalog, planned.catalog, planned.now_ms)
        paths = _LetterPaths(planned.catalog)
        async for topic in self._reached_by(estimate.change, planned.namespaces, paths):
            if records_protection(self.catalog, topic) or paths.displaced_from(topic):
                await estimate.add_topic(topic)
        for topic, _, request in estimate.questions.by_id.values():
            if not self.catalog.is_passive(topic.number):
                look_ahead(request, with_letters=paths.displaced_from(topic) is not None)
        await self.estimator.ask_leaders(estimate, deadline)
        for key, resource in estimate.report.affected().items():
            topic, row = estimate.questions.subjects[key]
            protection = protection_of(self.catalog, topic, row)
            if resource.is_incomplete:  # It may hold any number of dead letters.
                protection = protection or paths.displaced_from(topic)
            loss = PolicyImpact()
            add_up(loss, [resource])
            if protection and (loss.may_delete_data or key in estimate.report.discarded):
                if not (may_name(protection.topic) and may_name(topic.name)):
                    text = "this change would delete messages of a protected queue"
                    raise protection_refusal(text)
                described = described_loss(loss, is_conditional=True)
                raise refusal_by(protection, f"now or within an hour, this change {described}")

    async def _reached_by(
        self, change: Change, namespaces: Collection[str], paths: _LetterPaths
    ) -> AsyncIterator[Topic]:
        """Only the queues of a namespace can tell where their dead letters go. They are scanned for
        a new route only if that ends at a protected backlog, which spares most declarations."""
        for topic in change.new.altered_topics():
            yield topic
        namespaces = {one for one in namespaces if _needs_scan(change, one)}
        if opened := paths.opened():
            for topic in await self.senders.listed():
                if not opened.isdisjoint(paths.targets_of(topic)):
                    yield topic
            if any([await self._has_backlog(one) for one in paths.displaced_by(*sorted(opened))]):
                namespaces.update(map(namespace_of, opened))
        for namespace in sorted(namespaces):
            async for topic in all_topics(self.catalog, namespace):
                yield topic

    async def _has_backlog(self, protection: Protection) -> bool:
        if (topic := self.catalog.topic_by_name(protection.topic)) is None:
            return False
        count = await self.events.count(Target(self.catalog, topic))
        return count is None or count.remaining > 0

    def _refuse_shorter_expiry(self, planned: PlannedCatalog) -> None:
        """An expiry would make a subscription temporary, which ends its protection."""
        for new in filter(None, planned.planned_subscriptions.values()):
            old = self.catalog.subscription(new.number)
            if old is None or (protection := subscription_protection(self.catalog, old)) is None:
                continue
            if 0 < own_expiry_ms(new.settings) < (own_expiry_ms(old.settings) or inf):
                raise refusal_by(protection, f"an idle expiry would delete {old.name}")

    # --- catalog commands, which the calls of all protocols end in -------------------------------

    async def before(self, command: CatalogCommand, deadline: Deadline) -> None:
        plan = PlannedCatalog(self.catalog)
        _plan(plan, command)
        if plan.has_rows and not any(map(self.catalog.why_read_only, plan.altered_topics())):
            await self.check(PlannedChange(plan, self.wall_ms()), deadline.half())

    async def after(self, command: CatalogCommand, deadline: Deadline) -> None:
        """Waits until all nodes know of a protection, since they check purges by themselves."""
        if isinstance(command, t.AlterTopic) and TopicConfig.FromString(command.settings).protected:
            await self.spread()


def _needs_scan(change: Change, namespace: str) -> bool:
    """Returns False if a change of policies is certain to be harmless. Among very many queues, a
    pause must not wait for a scan, so that is then assumed unless a policy has limits."""
    if all(map(only_protects, change.differing_in(namespace))):
        return False
    has_limits = change.policies_in(namespace).sets(*REMOVING_FIELDS)
    return has_limits or is_surveyed(change.old, namespace)


def _plan(plan: PlannedCatalog, command: CatalogCommand) -> None:
    """Plans what a command does to settings and routes. A deleted queue only loses its bindings."""
    dropped: list[object] = []
    match command:
        case t.AlterTopic() if topic := plan.topic_by_id(command.topic_id):
            plan.put(replace(topic, settings=command.settings))
        case t.AlterSubscription() if row := plan.subscription_by_id(command.subscription_id):
            plan.put(replace(row, settings=command.settings))
        case ChangeQueue():
            _plan(plan, command.topic)
            _plan(plan, command.subscription)
        case t.CreateTopic() if command.name and not plan.topic_by_name(command.name):
            plan.add_topic(command.name, command.settings)
        case t.CreateSubscription() if topic := plan.topic_by_id(command.topic_id):
            _plan_subscription(plan, topic, command)
        case DeclareQueue(put=put) if not put.subscription_id:
            _plan(plan, command.topic)
            topic = plan.topic_by_id(put.topic_id) or plan.topic_by_name(command.topic.name)
            if topic and (row := _plan_subscription(plan, topic, command.subscription)):
                name = QueueDefinition.FromString(put.value).name
                plan.add_queue(put.name, name, topic, row, owns_topic=not put.topic_id)
        case r.PutExchange():
            plan.put(command.exchange)
        case r.AddBindings():
            dropped += map(plan.bindings.get, command.replaced)
            for binding in command.bindings:
                plan.put(binding)
        case r.DropBindings():
            dropped += map(plan.bindings.get, command.numbers)
        case r.DropExchange():
            dropped.append(plan.exchanges.get(command.number))
        case t.DeleteSubscription() if row := plan.subscription_by_id(command.subscription_id):
            dropped += plan.bindings_to(row).values()
        case t.DeleteTopic() if topic := plan.topic_by_id(command.topic_id):
            for row in plan.bindable_subscriptions(topic.number):
                dropped += plan.bindings_to(row).values()
    for one in dropped:
        plan.drop(one)


def _plan_subscription(
    plan: PlannedCatalog, topic: Topic, command: t.CreateSubscription
) -> Subscription | None:
    """Skips a topic that has a queue, which keeps its records and has received its letters."""
    if plan.count_subscriptions(SubscriptionKind.QUEUE, topic.number):
        return None
    return plan.add_subscription(topic, command.name, command.kind, command.settings, command.start)
