"""Deletes subscriptions that have been unused for `idle_expiry_ms`.

The leader of partition 0 polls a *digest* of the subscription's use a few times per expiry period,
and measures how long it has stayed the same. It stores the digest and its first time in the catalog
as an IdleMark, so that the next leader continues from there. Between polls, the work does not
depend on the number of subscriptions.

The offsets of a Kafka group can outlast their default expiry; see kafka_groups/idle_offsets.py.

An instance is followed only while it is loaded. It may be *parked*, which leaves it only on disk,
until its next poll.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from cluster.controller import commands as c
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import paced
from node.delivery.dead_letters.check import DeadLetterCheck
from node.delivery.kafka_groups.idle_offsets import excess_groups, has_default_expiry
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.unused import expires_in_ms, reap
from node.log.events.service import EventLog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.drained_queues import drain_positions
from node.store.metadata.events.resources import Target
from node.store.metadata.former_queues import is_topic_of_remnants
from node.store.metadata.objects.group_holds import needed_subscriptions
from node.store.metadata.objects.group_records import active_group, empty_generation
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.subjects import owning_queue
from node.store.metadata.read_only import read_only_state
from node.store.metadata.remnants import Deletion, DeletionPlan, sparing_letters
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import IdleMark, Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import idle_expiry_ms, queue_settings
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as pb

logger = logging.getLogger(__name__)

# After an election or an outage, consumers have this long to return. A shorter period starts again.
GRACE_MS = 10_000
_TICK_S = 1.0
_POLLS = 4  # per expiry period; each one wakes all partitions
_RECENT_POLL_MS = 3_600_000  # The end of a use is noticed within this time.
_RETRY_MS = 5_000
_ASK_TIMEOUT_S = 5.0
_EXCESS_REVIEW_MS = 30_000
_ROWS_PER_POLL = 200
_SUBSCRIPTION_PARTITIONS_PER_POLL = 5_000

IN_USE = b""  # the digest of a subscription that has a consumer now


class _Use(NamedTuple):
    digest: bytes
    has_records: bool  # Some partition still has the records to which a group's offset refers.


@dataclass(slots=True)
class _Clock:
    """Measures the idleness of one subscription, in the time that this node has run."""

    row: Subscription
    period_ms: int = 0
    poll_at_ms: int = 0
    mark: IdleMark | None = None  # None until the first poll
    idle_from_ms: int = 0  # when the digest last changed
    spared_until_ms: int | None = None  # the end of the grace; None until all partitions answer
    # The idle time includes the wall time that had passed before this node took over.
    is_inherited: bool = False
    is_overdue: bool = False  # It has expired, but is kept for the sake of its records.


@dataclass(slots=True)
class _TopicClocks:
    rows: Sequence[Subscription] = ()
    clocks: list[_Clock] = field(default_factory=list)
    poll_at_ms: int = 0
    is_polling: bool = False

    def follow(
        self, rows: Sequence[Subscription], period_of: Callable[[Subscription], int]
    ) -> None:
        """Keeps the clocks of known subscriptions. New and altered ones are due at once."""
        known = {clock.row.number: clock for clock in self.clocks}
        self.rows = rows
        self.clocks = [known.get(row.number) or _Clock(row) for row in rows]
        for clock, row in zip(self.clocks, rows, strict=True):
            period_ms = period_of(row)
            if period_ms != clock.period_ms or clock.row != row:
                clock.row = row
                clock.period_ms = period_ms
                clock.poll_at_ms = 0
        self.schedule()

    def schedule(self) -> None:
        self.poll_at_ms = min(clock.poll_at_ms for clock in self.clocks)


@dataclass(eq=False)
class IdleSubscriptions:
    """Expires the subscriptions of the topics whose partition 0 this node leads."""

    router: PartitionRouter
    access: CatalogAccess
    dispatchers: DispatcherRegistry
    dead_letter_check: DeadLetterCheck
    events: EventLog
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._catalog = self.access.catalog
        self._probe = SubscriptionUseProbe(self.router, self.dispatchers)
        self._now_ms = 0
        self._excess_groups: set[str] = set()
        self._review_at_ms = 0
        self._instances: dict[int, _TopicClocks] = {}  # the loaded ones that have clocks, by id
        self._changed: dict[int, None] = {}  # Their rows or their leadership may have changed.
        self.router.instances.led_watchers.append(self._changed.setdefault)
        self.router.instances.rests.append(self._time_to_poll_ms)
        self.router.watch_catalog(self._catalog_changed)
        self.tasks.start(self._watch(), name="idle subscriptions")

    async def _watch(self) -> None:
        """Keeps a clock for each expiring subscription that is led here, and starts the due
        polls."""
        catalog = self._catalog
        seen_changes = tuple[object, ...]()
        expiring: dict[int, list[Subscription]] = {}  # by topic number
        led: dict[int, _TopicClocks] = {}
        async for elapsed_ms in every(_TICK_S):
            self._now_ms += elapsed_ms
            changes = self._changes()
            if changes != seen_changes:
                seen_changes = changes
                self._changed.update((local.group_id, None) for local in self.router.led())
                expiring = await self._expiring_by_topic()
            previous, led = led, {}
            for number, rows in expiring.items():
                topic = catalog.topic(number)
                is_active = topic and not catalog.is_passive(number)
                if not (topic and is_active and self.router.led_here(topic.group_ids[0])):
                    continue
                clocks = led[number] = previous.get(number) or _TopicClocks()
                if clocks.is_polling:
                    continue
                if clocks.rows is not rows:
                    clocks.follow(rows, self._period_ms)
                self._poll_if_due(clocks)
            async for group_id in paced(list(self._changed)):
                self._follow_instance(group_id)
            for clocks in self._instances.values():
                self._poll_if_due(clocks)
            if self._now_ms >= self._review_at_ms:
                await self._review_excess([*led.values(), *self._instances.values()])

    async def _review_excess(self, topics: Sequence[_TopicClocks]) -> None:
        """Makes the overdue offsets of the groups that have to make room due at once."""
        self._review_at_ms = self._now_ms + _EXCESS_REVIEW_MS
        self._excess_groups = await excess_groups(self._catalog)
        if not self._excess_groups:
            return
        async for clocks in paced(topics):
            for clock in clocks.clocks:
                if clock.is_overdue and clock.row.name in self._excess_groups:
                    clock.poll_at_ms = 0
            clocks.schedule()

    async def _expiring_by_topic(self) -> dict[int, list[Subscription]]:
        expiring: dict[int, list[Subscription]] = {}
        subscriptions = list(self._catalog.subscriptions(with_hidden=True))
        async for row in paced(subscriptions):
            if self._period_ms(row):
                expiring.setdefault(row.topic, []).append(row)
        return expiring

    def _catalog_changed(self) -> None:
        for group_id in self._catalog.changed_shared:
            if self.router.led_here(group_id, loads=False):
                self._changed[group_id] = None

    def _follow_instance(self, group_id: int) -> None:
        """Creates, updates or drops the clocks of a changed instance."""
        clocks = self._instances.get(group_id)
        rows = []
        if group_id not in self._changed or (clocks and clocks.is_polling):
            return
        del self._changed[group_id]
        local = self.router.led_here(group_id, loads=False)
        if local and local.group is not local.raft and not self._catalog.is_passive(local.topic):
            rows = list(filter(self._period_ms, self._catalog.subscriptions_of(local.topic)))
        if rows:
            self._instances.setdefault(group_id, _TopicClocks()).follow(rows, self._period_ms)
        elif clocks:
            del self._instances[group_id]

    def _time_to_poll_ms(self, local: LocalReplica) -> float:
        """Returns for how long an instance may be parked. Each load begins a new grace period,
        so it stays loaded during the last one."""
        self._changed[local.group_id] = None
        self._follow_instance(local.group_id)
        if (clocks := self._instances.get(local.group_id)) is None:
            return inf
        self._poll_if_due(clocks)
        left_ms = clocks.poll_at_ms - self._now_ms
        return left_ms if left_ms > GRACE_MS and not clocks.is_polling else 0

    def _poll_if_due(self, clocks: _TopicClocks) -> None:
        if clocks.poll_at_ms > self._now_ms or clocks.is_polling:
            return
        if topic := self._catalog.topic(clocks.rows[0].topic):
            with suppress(TaskGroupClosing):
                self.tasks.start(self._poll_due(topic, clocks), name=f"poll {topic.name}")
                clocks.is_polling = True

    def _changes(self) -> tuple[object, ...]:
        """Returns a value that changes whenever an expiry may have. A policy's expiry also
        depends on a queue's name and on its number of partitions."""
        catalog = self._catalog
        by_policy = catalog.edits if policies_of(catalog).sets("idle_expiry_ms") else 0
        return (
            catalog.subscription_changes,
            catalog.policy_changes,
            by_policy,
            *read_only_state(catalog),
            *drain_positions(catalog),
        )

    def _period_ms(self, row: Subscription) -> int:
        own_ms = idle_expiry_ms(row.settings)
        may_expire = own_ms or policies_of(self._catalog).sets("idle_expiry_ms")
        if row.kind is SubscriptionKind.QUEUE and may_expire:
            return settings_with_policies(self._catalog, row).idle_expiry_ms
        return own_ms

    async def _poll_due(self, topic: Topic, clocks: _TopicClocks) -> None:
        due = [clock for clock in clocks.clocks if clock.poll_at_ms <= self._now_ms]
        size = min(_ROWS_PER_POLL, _SUBSCRIPTION_PARTITIONS_PER_POLL // topic.partitions)
        for at in range(0, len(due), size):
            try:
                await self._poll(topic, due[at : at + size])
            except RequestRefused as refused:
                logger.debug("the use of the subscriptions of %s is open: %s", topic.name, refused)
                for clock in due[at:]:
                    clock.poll_at_ms = self._now_ms + _RETRY_MS
                    clock.spared_until_ms = None
                break
        clocks.schedule()
        clocks.is_polling = False

    async def _poll(self, topic: Topic, clocks: Sequence[_Clock]) -> None:
        """Deletes the expired subscriptions, and stores the marks of the others. Raises
        RequestRefused if a partition or the controller does not answer."""
        rows = [clock.row for clock in clocks]
        uses = await self._probe.uses(topic, rows, Deadline(_ASK_TIMEOUT_S))
        if (local := self.router.led_here(topic.group_ids[0])) is None:
            raise RequestRefused("NO_LEADER", "another node leads partition 0")
        wall_ms = local.store.stamp().wall_time_ms
        has_jumped = local.store.confirmed_ms() < wall_ms
        marks = []
        expired = {}
        for clock, (digest, has_records) in zip(clocks, uses, strict=True):
            mark = self._observe(clock, digest, wall_ms)
            has_expired = self._schedule(clock, wall_ms)
            clock.is_overdue = has_expired and has_records and self._may_outlast(topic, clock.row)
            if clock.is_overdue:
                has_expired = False
                clock.poll_at_ms = self._now_ms + self._period_ms(clock.row) // _POLLS
            # Inherited idle time comes from the wall clock, which cannot be trusted after a jump.
            if has_expired and not (has_jumped and clock.is_inherited):
                expired[f"{clock.row.name} of {topic.name}"] = clock.row, digest
            elif self._must_store(mark, clock.row, topic):
                marks.append(mark)
        await reap("subscription", expired, lambda one: self._delete(topic, *one))
        if marks:
            command = t.SetIdleMarks(marks=tuple(marks))
            await self.access.command(lambda: command, c.Done, Deadline(_ASK_TIMEOUT_S))

    def _may_outlast(self, topic: Topic, row: Subscription) -> bool:
        return row.name not in self._excess_groups and has_default_expiry(self._catalog, topic, row)

    def _observe(self, clock: _Clock, digest: bytes, wall_ms: int) -> IdleMark:
        """Applies the result of a poll. Returns the mark that the catalog should have."""
        number = clock.row.number
        last = clock.mark
        stored = self._catalog.idle_mark(number)
        if last is None and stored and stored.digest == digest and stored.since_ms <= wall_ms:
            # This node's first poll finds no use since the stored mark, so that stays valid.
            clock.mark = stored
            clock.is_inherited = True
            clock.idle_from_ms = self._now_ms - (wall_ms - stored.since_ms)
        elif last is None or last.digest != digest or digest == IN_USE:
            # The subscription was used, or nothing is known about it. The idle time starts again.
            clock.mark = IdleMark(subscription=number, digest=digest, since_ms=wall_ms)
            clock.idle_from_ms = self._now_ms
            clock.is_inherited = False
            if last is not None:  # A busy subscription must not cause a write at every poll.
                return IdleMark(subscription=number)
        assert clock.mark is not None
        return clock.mark

    def _schedule(self, clock: _Clock, wall_ms: int) -> bool:
        """Sets the time of the next poll. Returns whether the subscription has expired."""
        now_ms = self._now_ms
        period_ms = self._period_ms(clock.row)
        if not period_ms:  # Its policy was deleted during the poll.
            return False
        if clock.spared_until_ms is None:
            clock.spared_until_ms = now_ms + min(period_ms, GRACE_MS)
        idle_ms = now_ms - clock.idle_from_ms
        if clock.is_inherited and clock.mark and wall_ms - clock.mark.since_ms < idle_ms - GRACE_MS:
            # The wall clock was ahead when this node took over.
            idle_ms = max(0, wall_ms - clock.mark.since_ms)
            clock.idle_from_ms = now_ms - idle_ms
        left_ms = expires_in_ms(period_ms, idle_ms, grace_ms=clock.spared_until_ms - now_ms)
        step_ms = period_ms // _POLLS if idle_ms else min(period_ms // _POLLS, _RECENT_POLL_MS)
        clock.poll_at_ms = now_ms + (min(step_ms, left_ms) if left_ms else _RETRY_MS)
        return not left_ms

    def _must_store(self, mark: IdleMark, row: Subscription, topic: Topic) -> bool:
        """Returns whether the catalog's mark must be replaced by this one."""
        stored = self._catalog.idle_mark(row.number)
        if not mark.digest:  # Such a mark removes the stored one.
            return stored is not None
        # An instance is polled at every load. Its outdated mark is harmless until the next poll.
        recent_ms = min(self._period_ms(row) // _POLLS, _RECENT_POLL_MS) // 2
        if topic.is_shared and stored and 0 <= mark.since_ms - stored.since_ms < recent_ms:
            return False
        return mark != stored and self._period_ms(row) > GRACE_MS

    async def _delete(self, topic: Topic, row: Subscription, digest: bytes) -> None:
        """Deletes the subscription unless it was altered or used. Each partition then drops its
        own state."""
        catalog = self._catalog
        plan = DeletionPlan.DELETE_ALL

        def command() -> Deletion:
            if catalog.subscription_by_id(row.subscription_id) != row or not self._period_ms(row):
                raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "it was altered or deleted")
            if active_group(catalog, topic, row):
                raise RequestRefused("OPERATION_CONFLICT", "its group has members again")
            deletion = self._deletion(topic, row)
            spares_letters = plan is DeletionPlan.SPARE_LETTERS
            return sparing_letters(catalog, deletion) if spares_letters else deletion

        target = Target(catalog, topic, row)
        if row.kind is SubscriptionKind.QUEUE:
            plan = await self.dead_letter_check.plan(target)
            if plan is DeletionPlan.POSTPONE:
                return
            # A consumer may have come while the dead letters were leaving.
            (use,) = await self._probe.uses(topic, [row], Deadline(_ASK_TIMEOUT_S))
            if use.digest != digest:
                return
        async with self.events.deleting(target, target.idle_expiry(self._period_ms(row))):
            await self.access.command(command, c.Done, Deadline(_ASK_TIMEOUT_S))
        logger.info("subscription %s of %s was idle and is deleted", row.name, topic.name)

    def _deletion(self, topic: Topic, row: Subscription) -> Deletion:
        """A topic ends with its last remnant. A policy also deletes the topic that was created for
        a named queue, unless others use that."""
        catalog = self._catalog
        is_by_policy = "idle_expiry_ms" in settings_with_policies(catalog, row).by_policy
        is_owner = is_by_policy and owning_queue(catalog, topic) == row
        is_alone = needed_subscriptions(catalog, topic, self.router.wall_ms()) == [row]
        if is_alone and (is_owner or is_topic_of_remnants(topic)):
            return t.DeleteTopic(topic_id=topic.topic_id)
        return t.DeleteSubscription(subscription_id=row.subscription_id)


class SubscriptionUseProbe:
    """Reduces the traces of each subscription's use to a digest, which changes with every use.

    Two equal digests thus rule out consumers of any partition, even those that came and went.
    """

    def __init__(self, router: PartitionRouter, dispatchers: DispatcherRegistry) -> None:
        self._router = router
        self._dispatchers = dispatchers
        self._uses = router.offer("subscription.uses", self._uses_here)

    async def uses(
        self, topic: Topic, rows: Sequence[Subscription], deadline: Deadline
    ) -> list[_Use]:
        """The digest is IN_USE for a subscription that has a consumer now. Raises RequestRefused
        unless every partition answers."""
        request = pb.SubscriptionUsesRequest(subscription_ids=(row.subscription_id for row in rows))
        answers = await ask_each(
            topic.group_ids, lambda group: self._router.ask(group, self._uses, request, deadline)
        )
        by_row = zip(*(answer.uses for answer in answers), strict=True)
        return [
            _Use(self._digest(topic, row, uses), not all(use.lacks_records for use in uses))
            for row, uses in zip(rows, by_row, strict=True)
        ]

    def _digest(self, topic: Topic, row: Subscription, uses: Sequence[pb.SubscriptionUse]) -> bytes:
        catalog = self._router.catalog
        if any(use.is_used for use in uses) or active_group(catalog, topic, row):
            return IN_USE
        if queue_settings(row.settings).is_paused(self._router.wall_ms()):
            return IN_USE
        # The members of a consumer group leave no trace in the partitions unless they commit.
        traces = empty_generation(catalog, topic, row), [list(use.marks) for use in uses]
        return hashlib.blake2b(repr(traces).encode(), digest_size=12).digest()

    async def _uses_here(
        self, local: LocalReplica, request: pb.SubscriptionUsesRequest
    ) -> pb.SubscriptionUses:
        await local.group.read_index()
        uses = [await self._use(local, one) for one in request.subscription_ids]
        return pb.SubscriptionUses(uses=uses)

    async def _use(self, local: LocalReplica, subscription_id: str) -> pb.SubscriptionUse:
        machine = local.store.machine
        if (queue := machine.queues.get(subscription_id)) is not None:
            leader = self._dispatchers.queue_leader(local.group_id, subscription_id)
            if leader.settings().former_name:  # Nothing uses a remnant.
                return pb.SubscriptionUse()
            has_consumer = queue.sessions or queue.prepared or leader.supply.watchers
            if has_consumer or leader.lifetime.awaits_delayed():
                return pb.SubscriptionUse(is_used=True)
            if mark := await leader.idle_mark.place():
                return pb.SubscriptionUse(marks=(mark, queue.next_session))
            # Without a mark, pulls that found nothing are known to one leader only.
            marks = local.store.leader_term, leader.lifetime.pull_count, queue.next_session
            return pb.SubscriptionUse(marks=marks)
        positions = machine.positions
        if (position := positions.get(subscription_id)) is None:
            return pb.SubscriptionUse(lacks_records=True)
        is_empty = machine.first_offset == machine.next_offset
        return pb.SubscriptionUse(
            is_used=subscription_id in positions.owners or positions.is_staged(subscription_id),
            marks=(position.generation, position.log_time_ms),
            lacks_records=is_empty or position.group_offset < machine.first_offset,
        )
