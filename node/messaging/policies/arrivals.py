"""Estimates what policies, limits and deadlines do to the data of a restore, promotion or drain.

A restore, the promotion of a mirror and a drain of another broker all bring data under limits that
have not applied to it so far. Operators see the estimate before they go ahead.

As in impact.py, an estimate collects *questions* for the leaders of partitions, and then asks them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.base.rpc.call import Deadline
from node.base.work.pace import paced
from node.delivery.dead_letters.targets import TargetFinder, subscription_id_of
from node.messaging.policies.advice import target_warning
from node.messaging.policies.change import QueueVersion
from node.messaging.policies.impact import SHARED_QUESTIONS_MAX, ImpactEstimator
from node.messaging.policies.impact_estimate import Estimate
from node.messaging.policies.sweeper import REMOVING_FIELDS
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies import matching, precedence
from node.store.metadata.policies.queues import exclusive_values, settings_with_policies
from node.store.metadata.policies.subjects import queue_kind
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import queue_settings
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueConfig

_TTL = "message_ttl_ms"


class Backlog(NamedTuple):
    """Describes a queue of another broker. `config` has the settings that are known."""

    name: str
    messages: int
    size: int
    config: QueueConfig


@dataclass(eq=False, repr=False)
class ArrivalEstimator:
    """Returns each estimate as a PolicyImpact, like that of a change of policies."""

    _catalog: TopicCatalog
    _estimator: ImpactEstimator
    _wall_ms: Callable[[], int]

    def _begin(self, old: TopicCatalog, *, activates_copies: bool = False) -> Estimate:
        new = PlannedCatalog(self._catalog, activates_copies=activates_copies)
        return Estimate(old, new, self._wall_ms())

    async def of_copies(
        self,
        numbers: Iterable[int],
        count: int,
        deadline: Deadline,
        expected: Sequence[pb.Policy] | None = None,
    ) -> pb.PolicyImpact:
        """Returns what hidden or read-only topics would lose once they are active. `numbers` yields
        `count` topics. With `expected`, only the effect of other policies is counted."""
        old = self._catalog
        if expected is not None:
            old = PlannedCatalog(self._catalog, activates_copies=True)
            old.change_policies(list(old.policies.values()), expected)
            if not _may_remove_more(*map(matching.policies_of, (self._catalog, old))):
                return pb.PolicyImpact()
        estimate = self._begin(old, activates_copies=True)
        add_topic = estimate.add_activated_topic if expected is None else estimate.add_topic
        listing_deadline = Deadline(deadline.left_s() / 2)  # The other half is for the leaders.
        unexamined_topics = count
        shared_questions = 0
        async for number in paced(numbers):
            if shared_questions >= SHARED_QUESTIONS_MAX or not listing_deadline.left_s():
                break
            unexamined_topics -= 1
            if (topic := self._catalog.topic(number)) is not None:
                questions_before = len(estimate.questions.by_id)
                await add_topic(topic)
                if topic.is_shared:
                    shared_questions += len(estimate.questions.by_id) - questions_before
        if unexamined_topics > 0:
            estimate.report.leave_out(unexamined_topics, may_lose=True)
        return await self._concluded(estimate, deadline)

    async def of_ended_drain(self, numbers: Iterable[int], deadline: Deadline) -> pb.PolicyImpact:
        """Returns what is lost if the subscriptions that a drain has kept from expiring do so."""
        catalog = self._catalog
        estimate = self._begin(self._catalog)
        async for row in paced(map(catalog.subscription, numbers)):
            topic = None if row is None else catalog.topic(row.topic)
            if row is None or topic is None:
                continue
            expiry_ms = QueueVersion(catalog, row).values.get("idle_expiry_ms", 0)
            rules = queue_settings(row.settings).rules
            if expiry_ms or (rules and rules.auto_delete):
                request = PartitionImpactRequest(limits={"idle_expiry_ms": expiry_ms})
                estimate.questions.ask(topic, row, request)
        return await self._concluded(estimate, deadline)

    async def _concluded(self, estimate: Estimate, deadline: Deadline) -> pb.PolicyImpact:
        """Returns the impact, without the expiry of empty queues. Only a loss has warnings."""
        await self._estimator.ask_leaders(estimate, deadline)
        for resource in estimate.report.resources.values():
            resource.expires &= resource.deleted_messages > 0
        impact = estimate.report.concluded()
        if not impact.may_delete_data:
            del impact.warnings[:]
        return impact

    async def of_backlogs(self, namespace: str, backlogs: Iterable[Backlog]) -> pb.PolicyImpact:
        """Returns what would be removed here, although the source would keep it, if nobody consumed
        the messages. Length limits remove nothing, because a drain waits for room."""
        estimate = self._begin(self._catalog)
        async for backlog in paced(backlogs):
            resource = pb.ResourceImpact(queue=backlog.name, is_partial=not backlog.messages)
            is_dead_lettered = await self._add_limits(estimate, resource, namespace, backlog)
            if not resource.settings:
                continue
            estimate.report.resources[backlog.name] = resource
            if is_dead_lettered:
                resource.dead_lettered_messages = backlog.messages
            else:
                resource.deleted_messages = backlog.messages
                resource.deleted_bytes = backlog.size
            # Even an empty queue may receive messages at the source. Dead letters are endangered
            # if they go to a queue with limits.
            if not is_dead_lettered or backlog.name in estimate.report.endangered:
                estimate.report.impact.may_delete_data = True
        return estimate.report.concluded()

    async def _add_limits(
        self, estimate: Estimate, resource: pb.ResourceImpact, namespace: str, backlog: Backlog
    ) -> bool:
        """Adds the settings that remove messages, and returns whether those become dead letters."""
        catalog = self._catalog
        config = backlog.config
        at_source = precedence.with_source(
            precedence.values_of(config, (_TTL, *precedence.DEAD_LETTER_FIELDS)), precedence.OWN
        )
        row = catalog.subscription_by_id(subscription_id_of(catalog, namespace, backlog.name))
        topic = None if row is None else catalog.topic(row.topic)
        if row is None or topic is None:  # The drain has yet to create the queue.
            subject = matching.Subject(namespace, backlog.name, queue_kind(config))
            here = exclusive_values(config, matching.policies_of(catalog).matching(subject))
            if _expires_sooner(here, at_source):
                resource.settings.append(_TTL)
            return "dead_letter_exchange" in here  # Its target is checked once the queue exists.
        resource.settings.extend(self._stricter_retention(topic, config))
        here = QueueVersion(catalog, row).values_with_sources
        is_sooner = _expires_sooner(here, at_source)
        if resource.settings or _TTL not in here:
            return False  # Retention makes no dead letters, and nothing expires without a TTL.
        if exchange := here.get("dead_letter_exchange"):
            routing_key = here.get("dead_letter_routing_key")
            route = exchange.value, routing_key.value if routing_key else None
            estimate.report.warn(target_warning(catalog, namespace, *route))
        forecast = await self._estimator.forecast_unread(estimate, row)
        if forecast.arrivals:
            estimate.report.endangered.add(backlog.name)
        is_dead_lettered = settings_with_policies(catalog, row).gives_up_expired
        if is_sooner:
            is_dead_lettered &= forecast.kept > 0
        else:  # The messages' own keys would decide at the source too, so any other queue suffices.
            targets = TargetFinder(catalog).targets_of(row)
            is_dead_lettered &= any(target != topic.name for target in targets)
        only_source_keeps_expired = "dead_letter_exchange" in at_source and not is_dead_lettered
        if is_sooner or only_source_keeps_expired:
            resource.settings.append(_TTL)
        return is_dead_lettered

    def _stricter_retention(self, topic: Topic, source: QueueConfig) -> list[str]:
        """Returns the limits of a topic that can delete a backlog before the source would."""
        settings = effective_settings(self._catalog, topic)
        names = ["retention_bytes"] if settings.retention_bytes else []
        is_sooner = (
            not source.HasField("message_ttl_ms") or settings.retention_ms < source.message_ttl_ms
        )
        if settings.retention_ms and is_sooner and not settings.retention_keeps_backlog:
            names.append("retention_ms")
        return names


def _may_remove_more(policies: matching.PolicySet, expected: matching.PolicySet) -> bool:
    """Returns whether the policies other than the expected ones can cause a loss."""
    others = policies.without(expected)
    # Even a harmless policy can displace the one that keeps a queue's dead letters.
    may_displace = bool(others) and expected.sets(*precedence.DEAD_LETTER_FIELDS)
    return may_displace or others.sets(*REMOVING_FIELDS, *precedence.DEAD_LETTER_FIELDS)


def _expires_sooner(here: precedence.Settings, there: precedence.Settings) -> bool:
    """Returns whether messages expire sooner in this cluster than at their source."""
    return _TTL in here and (_TTL not in there or here[_TTL].value < there[_TTL].value)
