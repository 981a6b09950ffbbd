"""Refuses the changes of settings that would delete messages of a protected queue or topic.

No consent overrides this. The catalog before the change decides what is protected, so one request
cannot both lift the protection and delete.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from cluster.controller.commands import CatalogCommand
from node.base.impact_text import add_up, described_loss
from node.base.rpc.call import Deadline
from node.base.rpc.errors import protection_refusal
from node.messaging.policies.impact import ImpactEstimator
from node.messaging.policies.impact_estimate import Estimate
from node.messaging.policies.sweeper import REMOVING_FIELDS
from node.messaging.policies.topic_scans import dedicated_topics, shared_topics
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.commands import ChangeQueue
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.matching import PolicySet, only_protects, policies_of
from node.store.metadata.protection import (
    own_expiry_ms,
    records_protection,
    subscription_protection,
)
from node.store.metadata.protection_checks import refusal_by
from node.store.metadata.topics.commands import AlterSubscription, AlterTopic
from node.store.metadata.topics.model import Subscription
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.policies_pb2 import PolicyImpact


def refuse_protected_losses(estimate: Estimate, may_name: Callable[[str], bool] = bool) -> None:
    """Raises RequestRefused if a completed estimate shows that something protected may lose.

    Dead letters can displace the messages of other topics, which the caller may not always see.
    """
    for key, resource in estimate.report.affected().items():
        if (protection := estimate.protection_of(key)) is None:
            continue
        loss = PolicyImpact()
        add_up(loss, [resource])
        is_endangered = key in estimate.report.endangered and resource.dead_lettered_messages
        if loss.may_delete_data or resource.is_partial or is_endangered:
            if not may_name(protection.topic):
                raise protection_refusal("this change would delete messages of a protected queue")
            described = described_loss(loss, is_conditional=True)
            raise refusal_by(protection, f"now or within an hour, this change {described}")


@dataclass(eq=False, repr=False)
class ProtectedLosses:
    """Makes the estimates that only protection needs. Its methods raise RequestRefused."""

    catalog: TopicCatalog
    estimator: ImpactEstimator
    wall_ms: Callable[[], int]
    spread: Callable[[], Awaitable[object]]  # waits for other nodes to see a change of the catalog

    async def before(self, command: CatalogCommand, deadline: Deadline) -> None:
        """Checks a command before it is proposed. The alterations of all protocols pass here."""
        match command:
            case AlterTopic() | AlterSubscription():
                await self._check_alterations([command], deadline)
            case ChangeQueue():
                await self._check_alterations([command.topic, command.subscription], deadline)

    async def after(self, command: CatalogCommand, deadline: Deadline) -> None:
        """Waits until all nodes know of a protection, since they check purges by themselves."""
        if isinstance(command, AlterTopic) and TopicConfig.FromString(command.settings).protected:
            await self.spread()

    async def _check_alterations(
        self, commands: list[AlterTopic | AlterSubscription], deadline: Deadline
    ) -> None:
        catalog = self.catalog
        first = commands[0]
        if isinstance(first, AlterTopic):
            topic = catalog.topic_by_id(first.topic_id)
        else:
            topic = catalog.topic_of_subscription(first.subscription_id)
        if topic is None or catalog.why_read_only(topic) or not records_protection(catalog, topic):
            return
        planned = PlannedCatalog(catalog)
        for command in commands:
            if isinstance(command, AlterTopic):
                planned.put(replace(topic, settings=command.settings))
            elif row := catalog.subscription_by_id(command.subscription_id):
                self._refuse_shorter_expiry(row, command.settings)
                planned.put(replace(row, settings=command.settings))
        estimate = await self.estimator.estimate(
            planned, (), self.wall_ms(), deadline.half(), counts_own_settings=True
        )
        refuse_protected_losses(estimate)

    def _refuse_shorter_expiry(self, row: Subscription, settings: bytes) -> None:
        """An expiry would make the subscription temporary, which ends its protection."""
        old_ms = own_expiry_ms(row.settings)
        new_ms = own_expiry_ms(settings)
        is_shorter = new_ms and (not old_ms or new_ms < old_ms)
        if is_shorter and (protection := subscription_protection(self.catalog, row)):
            raise refusal_by(protection, f"an idle expiry would delete {row.name}")

    async def check_policies(
        self, planned: PlannedCatalog, namespace: str, deadline: Deadline
    ) -> None:
        """Checks a change of a namespace's policies. Unlike a preview, which leaves some out if
        there are very many, it examines every protected topic."""
        catalog = self.catalog
        old = policies_of(catalog)
        new = policies_of(planned)
        changed = (*old.without(new).policies, *new.without(old).policies)
        if all(map(only_protects, changed)):
            return
        # Any of them may take the place of a changed one.
        related = PolicySet(one for one in (*old.policies, *changed) if one.namespace == namespace)
        if not related.sets(*REMOVING_FIELDS):
            return
        estimate = Estimate(catalog, planned, self.wall_ms())
        for scan in (dedicated_topics, shared_topics):
            async for topic in scan(catalog, namespace):
                if records_protection(catalog, topic):
                    await estimate.add_topic(topic)
        await self.estimator.ask_leaders(estimate, deadline)
        refuse_protected_losses(estimate)
