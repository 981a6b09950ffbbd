"""Previews what a change does to stored messages. Every kind of change takes this path.

The caller builds the catalog as it will be after the whole change. An `Estimate` compares it with
the present one. The leaders of partitions then apply the stricter limits to their messages
(losses.py and topic_losses.py), and this node routes the resulting dead letters by the planned
catalog (letters.py).

Traffic continues meanwhile, so the result is not exact.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import islice
from math import inf
from typing import cast

from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.budget import WorkBudget
from node.base.work.pace import paced
from node.delivery.dead_letters.check import DeadLetterCheck
from node.delivery.dead_letters.targets import TargetFinder
from node.delivery.queue.leader.leader_link import FindQueue
from node.messaging.policies import losses
from node.messaging.policies.change import QueueVersion
from node.messaging.policies.impact_estimate import Estimate, PlannedChange
from node.messaging.policies.letters import Forecast, PlannedRouting
from node.messaging.policies.report import ImpactReport
from node.messaging.policies.stricter import LOOK_AHEAD_MS
from node.messaging.policies.sweeper import REMOVING_FIELDS
from node.messaging.policies.topic_losses import topic_losses
from node.messaging.policies.topic_scans import shared_pages
from node.messaging.queues.replicated.queue import ReplicatedQueue
from node.messaging.queues.replicated.views import BrokerCall
from node.messaging.queues.service import NamedQueues
from node.store.metadata.events.resources import Target
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.read_only import stored_id
from node.store.metadata.routing.model import PREDECLARED
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import QueueRules, queue_settings
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.v1.policies_pb2 import ExpectedLetters, PartitionImpact, PartitionImpactRequest
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED

SHARED_QUESTIONS_MAX = 1_000
# Full queues in a loop can displace each other's messages one by one. After this many rounds of
# questions, they are taken to lose all.
_EXACT_ROUNDS = 4

# These can delete a queue without messages, or the consumed records of its topic.
_REMOVING_WHEN_EMPTY = "idle_expiry_ms", "retention_ms", "retention_bytes"

_Partition = tuple[str, int]  # the key of a question, and a group id


@dataclass(eq=False, repr=False)
class ImpactEstimator:
    """Makes estimates, and answers their questions for the partitions that this node leads."""

    _router: PartitionRouter
    _queues: NamedQueues
    _find_queue: FindQueue
    _dead_letter_check: DeadLetterCheck
    _work: WorkBudget

    def __post_init__(self) -> None:
        self._catalog = self._router.catalog
        self._losses = self._router.offer("policy.impact", self._losses_here)

    async def estimate(self, planned: PlannedChange, deadline: Deadline) -> ImpactReport:
        """Examines the topics and queues that the plan alters, and all others in its namespaces."""
        estimate = Estimate(self._catalog, planned.catalog, planned.now_ms)
        estimate.counts_lifting = True
        async for topic in paced(planned.catalog.altered_topics()):
            await estimate.add_topic(topic)
            _ask_for_stranded_keys(estimate, topic)
        async for row in paced(planned.catalog.planned_subscriptions.values()):
            if row and row.kind is SubscriptionKind.STREAM:
                estimate.add_stream(row)
        listing_deadline = deadline.half()
        for namespace in sorted(planned.namespaces):
            await self._add_namespace(estimate, namespace, listing_deadline)
        await self._await_arrivals(estimate, deadline.half())
        await self.ask_leaders(estimate, deadline)
        return estimate.report

    async def _await_arrivals(self, estimate: Estimate, deadline: Deadline) -> None:
        """Lets the dead letters that are on their way reach the queues and topics that get less
        room, so that they are counted there. Those that take longer are counted at their source."""
        finder = TargetFinder(estimate.new)
        senders = [
            (topic, row)
            async for topic, row in paced(estimate.senders if estimate.shrinking else ())
            if not estimate.shrinking.isdisjoint(finder.targets_of(row))
        ]
        dedicated = [one for one in senders if not one[0].is_shared]
        senders = dedicated + [one for one in senders if one[0].is_shared][:SHARED_QUESTIONS_MAX]
        answers = await ask_all(
            senders,
            lambda one: self._dead_letter_check.have_left(Target(self._catalog, *one), deadline),
        )
        for (topic, row), have_left in zip(senders, answers, strict=True):
            # Those of a stream are not awaited, because they move only while it has a consumer.
            if have_left is not True or row.kind is SubscriptionKind.STREAM:
                estimate.questions.ask_for_letters(topic, row)

    async def _add_namespace(self, estimate: Estimate, namespace: str, deadline: Deadline) -> None:
        catalog = self._catalog
        changes_policies = bool(estimate.change.differing_in(namespace))
        async for topic in paced(sorted(catalog.topics_in(namespace), key=lambda one: one.name)):
            await estimate.add_topic(topic)
        if changes_policies:
            await self._add_shared(estimate, namespace, deadline)
        else:  # The change can at most release the waiting dead letters of shared queues.
            first = list(islice(catalog.shared.names(f"{namespace}/"), SHARED_QUESTIONS_MAX))
            async for topic in paced(filter(None, map(catalog.topic_by_name, first))):
                if deadline.left_s():
                    await estimate.add_topic(topic)
        names = [row.name for row in catalog.exchanges.values() if row.namespace == namespace]
        async for name in paced((*PREDECLARED, *names)):
            estimate.add_exchange(namespace, name)
        described = await self._queues.describe_exclusive(namespace) if changes_policies else []
        async for target, info in paced(described):
            if subject := target.subject(catalog, info.config):
                estimate.add_exclusive_queue(subject, info)

    async def _add_shared(self, estimate: Estimate, namespace: str, deadline: Deadline) -> None:
        """Stops at the deadline or after many questions, each of which loads an instance. The other
        topics then count as incomplete if the old or new policies can remove anything.

        Among very many queues, those with messages therefore come first."""
        change = estimate.change
        policies = change.policies_in(namespace)
        # A policy that uncovers another changes what that one applies to.
        changed = policies if change.replaced_policies else change.changed_policies
        questions = estimate.questions.by_id
        questions_max = len(questions) + SHARED_QUESTIONS_MAX
        left = self._catalog.shared.count_in(namespace)
        skips_empty = left > SHARED_QUESTIONS_MAX and not changed.sets(*_REMOVING_WHEN_EMPTY)
        empty: dict[str, Topic] = {}
        async for page in shared_pages(self._catalog, namespace):
            found = await self._empty_queues(page, deadline) if skips_empty else {}
            empty |= found
            left -= len(found)
            skipped = {topic.number for topic in found.values()}
            async for topic in paced([one for one in page if one.number not in skipped]):
                if len(questions) >= questions_max or not deadline.left_s():
                    break
                left -= 1
                await estimate.add_topic(topic)
            if left > 0 and (len(questions) >= questions_max or not deadline.left_s()):
                may_lose = policies.sets(*REMOVING_FIELDS, *DEAD_LETTER_FIELDS)
                estimate.report.leave_out(left, may_lose=may_lose)
                return
        # These lose nothing, but add to the number of changed queues and to the warnings.
        async for subscription_id, topic in paced(empty.items()):
            if deadline.left_s() and subscription_id not in questions:
                await estimate.add_topic(topic)
                questions.pop(subscription_id, None)

    async def _empty_queues(self, topics: list[Topic], deadline: Deadline) -> dict[str, Topic]:
        """Returns the topics whose only subscription is a named queue without messages, by its id.
        Counting these loads no instance."""
        candidates = {}
        async for topic in paced(topics):
            queue = self._queues.known(topic.name)
            is_own = isinstance(queue, ReplicatedQueue) and queue.storage_id == topic.topic_id
            if is_own and len(self._catalog.subscriptions_of(topic.number)) == 1:
                candidates[cast(ReplicatedQueue, queue)] = topic
        infos = await self._queues.counter.describe(list(candidates), BrokerCall(), deadline)
        empty = {}
        for (queue, topic), info in zip(candidates.items(), infos, strict=True):
            has_messages = info.account.waiting or info.account.in_flight or info.withheld_messages
            if info.HasField("account") and not has_messages:
                empty[queue.subscription_id] = topic
        return empty

    async def forecast_unread(self, estimate: Estimate, row: Subscription) -> Forecast:
        """Routes an expired message that was sent to the queue by name, as a stand-in."""
        letter = ExpectedLetters(reason=DEATH_REASON_EXPIRED, count=1)
        routing = PlannedRouting(estimate.new, self._work)
        return await routing.forecast(row, [letter], 1, Deadline(HOLD_S))

    async def ask_leaders(self, estimate: Estimate, deadline: Deadline) -> None:
        """Asks all questions, and then the queues that would make room for dead letters."""
        router = self._router
        ask = partial(self._ask, estimate, PlannedRouting(estimate.new, self._work), deadline)
        answers: dict[_Partition, tuple[PartitionImpact, Forecast]] = {}
        pending = list(estimate.questions.by_id)
        total = Forecast()
        rounds = 0
        while pending:
            partitions = [
                (key, id_)
                for key in pending
                for id_ in estimate.questions.by_id[key].topic.group_ids
            ]
            results = await ask_all(
                partitions, ask, comes_last=lambda one: router.is_leaderless(one[1])
            )
            for (key, group_id), result in zip(partitions, results, strict=True):
                if isinstance(result, RequestRefused):
                    is_gone = (
                        router.is_deleted(group_id) or result.reason == "SUBSCRIPTION_NOT_FOUND"
                    )
                    answers[key, group_id] = PartitionImpact(is_incomplete=not is_gone), Forecast()
                else:
                    answers[key, group_id] = result
            rounds += 1
            total = Forecast()
            async for _, forecast in paced(answers.values()):
                total.add_arrivals(forecast)
            pending = await _make_room(estimate, total, empties=rounds > _EXACT_ROUNDS)
            pending += await _make_room_in_topics(estimate, total)
        discarding = await _add_overflow(estimate, total) | _soon_expiring(estimate, total)
        async for (key, _), (answer, forecast) in paced(answers.items()):
            estimate.report.add_answer(key, answer)
            if forecast.arrivals:
                estimate.report.endangered.add(key)
            if not discarding.isdisjoint(forecast.arrivals):
                estimate.report.discarded.add(key)

    async def _ask(
        self, estimate: Estimate, routing: PlannedRouting, deadline: Deadline, partition: _Partition
    ) -> tuple[PartitionImpact, Forecast]:
        """Asks one leader. Its dead letters count as deleted unless they are known to be kept."""
        key, group_id = partition
        topic, row, request = estimate.questions.by_id[key]
        answer = await self._router.ask(group_id, self._losses, request, deadline)
        total = answer.dead_lettered_messages
        if row is None or not total:
            return answer, Forecast()
        estimate.route_changes.check_owed_queues(topic, row, set(answer.owed_queues))
        forecast = await routing.forecast(row, answer.letters, total, deadline)
        lost = max(0, total - forecast.kept)
        answer.dead_lettered_messages -= lost
        answer.deleted_messages += lost
        answer.deleted_bytes += lost * answer.message_bytes
        if forecast.dropped:
            estimate.report.warn("dead letters that are routed to no other queue count as deleted")
        if lost > forecast.dropped:
            answer.is_upper_bound = True
            estimate.report.warn(_uncertain_letters_warning(forecast))
        is_safe = not (answer.deleted_messages or forecast.arrivals)
        if request.is_passive and is_safe and answer.settings == ["dead_letter_exchange"]:
            return PartitionImpact(), forecast  # A copy's earlier letters merely wait or move on.
        answer.ClearField("letters")
        return deepcopy(answer), forecast  # Only a copy frees the memory of a cleared field.

    async def _losses_here(
        self, local: LocalReplica, request: PartitionImpactRequest
    ) -> PartitionImpact:
        await local.group.read_index()
        answer = await self._count_losses(local, request)
        answer.knows_own_settings = True  # Release 0.9.0 reads it.
        return answer

    async def _count_losses(
        self, local: LocalReplica, request: PartitionImpactRequest
    ) -> PartitionImpact:
        catalog = self._catalog
        if request.HasField("first_start"):
            return await losses.first_subscription_losses(local, request)
        if not request.subscription_id:
            expired = losses.stream_deadline_losses(local) if request.counts_deadlines else None
            answer = expired or await topic_losses(catalog, local, request)
            if request.strands_keys:
                machine = local.store.machine
                answer.stranded_messages = machine.count_records(0, machine.next_offset)
                answer.settings.extend(["partitions"] if answer.stranded_messages else [])
            return answer
        row = catalog.subscription_by_id(request.subscription_id)
        if row is not None and row.kind is SubscriptionKind.STREAM:
            known_id = stored_id(catalog, local, row.subscription_id)
            return await losses.stream_losses(local, known_id, request)
        if catalog.is_passive(local.topic) or request.is_passive:
            queue = local.store.machine.queues.get(
                stored_id(catalog, local, request.subscription_id)
            )
            is_used = False
            reserved = 0
        else:
            leader = self._find_queue(local.group_id, request.subscription_id)
            local = leader.local
            queue = leader.queue
            is_used = bool(queue.sessions or leader.supply.watchers)
            reserved = leader.reserves.records
        if queue is None:
            return PartitionImpact()
        settings = settings_with_policies(catalog, row) if row else queue_settings(b"")
        # Records that are leased ahead still wait for a consumer, so limits apply to them.
        spares_leases = not (reserved or request.is_passive)
        return await losses.queue_losses(
            local, queue, settings, request, is_used=is_used, spares_leases=spares_leases
        )


def _ask_for_stranded_keys(estimate: Estimate, topic: Topic) -> None:
    """A key that moves to an added partition leaves its value behind, where no later tombstone
    removes it. A reader of a compacted topic then finds the deleted key again."""
    planned = estimate.new.topic(topic.number)
    if planned and planned.partitions > topic.partitions and settings_of(planned).compaction:
        request = estimate.questions.request_of(topic, None)
        request.strands_keys = True
        estimate.questions.ask(topic, None, request)


def _dropping_head(
    estimate: Estimate, numbers: Iterable[int]
) -> Iterator[tuple[Topic, Subscription, QueueRules]]:
    """Yields those of the queues that make room for arriving messages."""
    for row in filter(None, map(estimate.new.subscription, sorted(numbers))):
        topic = estimate.new.topic(row.topic)
        rules = settings_with_policies(estimate.new, row).rules
        if topic and rules and rules.drops_head:
            yield topic, row, rules


async def _make_room(estimate: Estimate, total: Forecast, *, empties: bool) -> list[str]:
    """Lowers the limits in the questions for queues that drop their head by what they receive, or
    to 0 with `empties`. Returns the keys of the questions that have changed."""
    changed = set()
    async for topic, row, rules in paced(_dropping_head(estimate, total.arrivals)):
        if estimate.old.subscription(row.number) is None:
            continue
        request = estimate.questions.request_of(topic, row)
        amounts = total.arrivals[row.number], total.arriving_bytes[row.number]
        for name, arriving in zip(losses.LENGTHS, amounts, strict=True):
            if (limit := getattr(rules, name)) is None:
                continue
            room = max(0, limit - arriving)
            if not request.limits.HasField(name) or room < getattr(request.limits, name):
                setattr(request.limits, name, 0 if empties else room)
                changed.add(row.subscription_id)
        estimate.questions.ask(topic, row, request)
    return sorted(changed)


async def _add_overflow(estimate: Estimate, total: Forecast) -> set[int]:
    """Counts the dead letters that exceed their receiver's length limit by themselves, and returns
    those receivers. Their leaders count only the messages that they have already."""
    receivers = set()
    async for topic, row, rules in paced(_dropping_head(estimate, total.last_arrivals)):
        count = total.arrivals[row.number]
        setting = "length_max"
        excess = 0 if rules.length_max is None else count - rules.length_max
        size = total.arriving_bytes[row.number]
        if rules.length_bytes_max is not None and size > rules.length_bytes_max:
            setting = "length_bytes_max"
            excess = count
        if excess > 0:
            line = estimate.questions.report_line(topic, row)
            line.deleted_messages += min(excess, total.last_arrivals[row.number])
            line.settings[:] = sorted({*line.settings, setting})
            line.is_upper_bound |= setting != "length_max" or topic.partitions > 1
            receivers.add(row.number)
    return receivers


def _soon_expiring(estimate: Estimate, total: Forecast) -> set[int]:
    """Returns the receivers in which time limits delete dead letters within an hour."""
    receivers = set()
    for row in filter(None, map(estimate.new.subscription, total.arrivals)):
        queue = QueueVersion(estimate.new, row)
        passes_on = queue.settings.gives_up_expired and row.number not in total.last_arrivals
        names = ["idle_expiry_ms"] if passes_on else ["idle_expiry_ms", "message_ttl_ms"]
        if any(queue.values.get(name, inf) <= LOOK_AHEAD_MS for name in names):
            receivers.add(row.number)
    return receivers


async def _make_room_in_topics(estimate: Estimate, total: Forecast) -> list[str]:
    """Works like `_make_room`, for the topics whose retention limits their size."""
    changed = []
    async for number in paced(sorted(total.stored_bytes)):
        topic = estimate.old.topic(number) and estimate.new.topic(number)
        if not (topic and (limit := effective_settings(estimate.new, topic).retention_bytes)):
            continue
        request = estimate.questions.request_of(topic, None)
        room = max(1, limit - total.stored_bytes[number])  # 0 would mean no limit.
        if not 0 < request.limits.retention_bytes <= room:
            request.limits.retention_bytes = room
            estimate.questions.ask(topic, None, request)
            changed.append(topic.topic_id)
    return changed


def _uncertain_letters_warning(forecast: Forecast) -> str:
    """It names no destination, because the reader may have no right to that."""
    if not forecast.unevaluated:
        return "dead letters that could not be examined count as deleted"
    causes = ", ".join(sorted(forecast.unevaluated))
    return f"dead letters count as deleted, because a destination may not keep them ({causes})"
