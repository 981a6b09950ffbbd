"""Refuses the changes by which a protected queue or topic would lose messages.

The loss can be indirect. A change of an unprotected queue or of a binding can send dead letters to
a protected queue, whose length limit then pushes out its backlog.

No consent overrides this. The catalog before the change decides what is protected, so one request
cannot both lift the protection and delete.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from math import inf

from cluster.controller.commands import CatalogCommand
from node.base.impact_text import add_up, described_loss
from node.base.rpc.call import Deadline
from node.base.rpc.errors import protection_refusal
from node.delivery.dead_letters.targets import TargetFinder
from node.log.events.service import EventLog
from node.messaging.policies.impact import ImpactEstimator
from node.messaging.policies.impact_estimate import Estimate, PlannedChange
from node.messaging.policies.stricter import look_ahead
from node.messaging.policies.sweeper import REMOVING_FIELDS
from node.messaging.policies.topic_scans import dedicated_topics, shared_topics
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.resources import Target
from node.store.metadata.first_subscription import awaits_first_subscription
from node.store.metadata.objects.commands import ChangeQueue, DeclareQueue
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.matching import PolicySet, only_protects, policies_of
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.protection import (
    Protection,
    own_expiry_ms,
    records_protection,
    subscription_protection,
)
from node.store.metadata.protection_checks import protection_of, refusal_by
from node.store.metadata.routing.commands import AddBindings, PutExchange
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.commands import AlterSubscription, AlterTopic, CreateSubscription
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import QueueRules
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.policies_pb2 import PolicyImpact


class _DisplacedBacklogs:
    """Finds the protected messages that arriving ones can push out, with the settings of `new`."""

    def __init__(self, old: TopicCatalog, new: TopicCatalog) -> None:
        self._old = old
        self._new = new
        self.finder = TargetFinder(new)
        self.behind = cache(self._behind)  # Many queues have the same targets.

    def of_letters_from(self, topic: Topic) -> Protection | None:
        return self.behind(*self._targets_of(topic))

    def _behind(self, *topic_names: str) -> Protection | None:
        """Also follows the dead letters that these topics can pass on."""
        names = list(topic_names)
        for topic in filter(None, map(self._new.topic_by_name, names)):  # The list grows.
            if (protection := records_protection(self._old, topic)) and self._makes_room(topic):
                return protection
            names += [name for name in self._targets_of(topic) if name not in names]
        return None

    def _targets_of(self, topic: Topic) -> list[str]:
        rows = self._new.queues_of(topic.number)
        return sorted({name for row in rows for name in self.finder.targets_of(row)})

    def _makes_room(self, topic: Topic) -> bool:
        rows = self._new.queues_of(topic.number)
        rules = (settings_with_policies(self._new, row).rules or QueueRules() for row in rows)
        has_size_limit = effective_settings(self._new, topic).retention_bytes > 0
        return has_size_limit or any(one.drops_head for one in rules)


@dataclass(eq=False, repr=False)
class ProtectedLosses:
    """Makes the estimates that only protection needs. Its methods raise RequestRefused."""

    catalog: TopicCatalog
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
        displaced = _DisplacedBacklogs(self.catalog, planned.catalog)
        changes_settings = not planned.catalog.changes_routes
        async for topic in self._reached_by(planned):
            is_protected = changes_settings and records_protection(self.catalog, topic)
            if is_protected or displaced.of_letters_from(topic):
                await estimate.add_topic(topic)
        for topic, _, request in estimate.questions.by_id.values():
            if not self.catalog.is_passive(topic.number):
                look_ahead(request, with_letters=displaced.of_letters_from(topic) is not None)
        await self.estimator.ask_leaders(estimate, deadline)
        for key, resource in estimate.report.affected().items():
            topic, row = estimate.questions.subjects[key]
            protection = protection_of(self.catalog, topic, row)
            if resource.is_incomplete:  # It may hold any number of dead letters.
                protection = protection or displaced.of_letters_from(topic)
            loss = PolicyImpact()
            add_up(loss, [resource])
            is_endangered = key in estimate.report.endangered and resource.dead_lettered_messages
            if protection and (loss.may_delete_data or is_endangered):
                if not (may_name(protection.topic) and may_name(topic.name)):
                    text = "this change would delete messages of a protected queue"
                    raise protection_refusal(text)
                described = described_loss(loss, is_conditional=True)
                raise refusal_by(protection, f"now or within an hour, this change {described}")

    async def _reached_by(self, planned: PlannedChange) -> AsyncIterator[Topic]:
        for topic in planned.catalog.altered_topics():
            yield topic
        for namespace in sorted(planned.namespaces):
            if planned.catalog.changes_routes or self._needs_scan(planned.catalog, namespace):
                for scan in (dedicated_topics, shared_topics):
                    async for topic in scan(self.catalog, namespace):
                        yield topic

    def _needs_scan(self, planned: PlannedCatalog, namespace: str) -> bool:
        """Returns False if a change of policies is certain to be harmless. Among very many queues,
        a pause must not wait for a scan, so that is then assumed unless a policy has limits."""
        old = policies_of(self.catalog)
        new = policies_of(planned)
        changed = (*old.without(new).policies, *new.without(old).policies)
        if all(map(only_protects, changed)):
            return False
        # Any of them may take the place of a changed one.
        related = PolicySet(one for one in (*old.policies, *changed) if one.namespace == namespace)
        return is_surveyed(self.catalog, namespace) or related.sets(*REMOVING_FIELDS)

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
        rows: Sequence[object] = ()
        namespaces = set[str]()
        match command:
            case AlterTopic() | AlterSubscription():
                rows = self._altered_rows(command)
            case ChangeQueue():
                rows = self._altered_rows(command.topic) + self._altered_rows(command.subscription)
            case CreateSubscription():
                await self._check_creation(command.topic_id, command, deadline)
            case DeclareQueue() if command.put.topic_id:
                await self._check_creation(command.put.topic_id, command.subscription, deadline)
            case AddBindings() if await self._may_displace(command.bindings):
                rows = command.bindings
                namespaces = {binding.namespace for binding in command.bindings}
            case PutExchange() if await self._may_displace([command.exchange]):
                rows = [command.exchange]
                namespaces = {command.exchange.namespace}
        if rows:
            planned = PlannedChange(PlannedCatalog(self.catalog), self.wall_ms(), namespaces)
            for row in rows:
                planned.catalog.put(row)
            await self.check(planned, deadline.half())

    async def after(self, command: CatalogCommand, deadline: Deadline) -> None:
        """Waits until all nodes know of a protection, since they check purges by themselves."""
        if isinstance(command, AlterTopic) and TopicConfig.FromString(command.settings).protected:
            await self.spread()

    def _altered_rows(self, command: AlterTopic | AlterSubscription) -> list[object]:
        catalog = self.catalog
        row: Topic | Subscription | None
        if isinstance(command, AlterTopic):
            topic = row = catalog.topic_by_id(command.topic_id)
        else:
            topic = catalog.topic_of_subscription(command.subscription_id)
            row = catalog.subscription_by_id(command.subscription_id)
        if topic is None or row is None or catalog.why_read_only(topic):
            return []
        return [replace(row, settings=command.settings)]

    async def _check_creation(
        self, topic_id: str, command: CreateSubscription, deadline: Deadline
    ) -> None:
        topic = self.catalog.topic_by_id(topic_id)
        if topic is not None and awaits_first_subscription(self.catalog, topic):
            planned = PlannedChange(PlannedCatalog(self.catalog), self.wall_ms())
            row = planned.catalog.add_subscription(topic, command.name, command.kind)
            planned.catalog.put(replace(row, settings=command.settings, start=command.start))
            await self.check(planned, deadline.half())

    async def _may_displace(self, routes: Iterable[StoredBinding | StoredExchange]) -> bool:
        """Returns whether a new route leads to protected messages that others can push out. This
        spares most bindings the search for the queues whose dead letters take them."""
        displaced = _DisplacedBacklogs(self.catalog, self.catalog)
        for route in routes:
            protection = displaced.behind(*displaced.finder.topics_behind(route))
            if protection and (topic := self.catalog.topic_by_name(protection.topic)):
                count = await self.events.count(Target(self.catalog, topic))
                if count is None or count.remaining:
                    return True
        return False
