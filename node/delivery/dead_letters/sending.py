"""Stores a batch of a replicated queue's dead letters in their destinations.

    the queue                             its letters go
    holds the delayed records of a topic  to that topic, since they are due
    has a dead-letter topic               to one partition of that topic
    has a dead-letter exchange            to each queue that the exchange routes them to

Every batch carries a DeadLetterOrigin, by which a destination recognizes a repeat. In the Outcome,
bit n stands for the letter with the origin's number plus n. Nothing here removes a letter from its
queue; letter_pass.py does that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from node.base.counters import NodeCounters
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import mapped
from node.delivery.dead_letters.conversion import due_message, routed_letter, topic_records
from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.dead_letters.letters import numbered_by
from node.delivery.dead_letters.owed import OwedCopies
from node.delivery.dead_letters.reading import GivenUp
from node.delivery.dead_letters.routes import Destination, RoutedLetter, RoutePlan
from node.delivery.dead_letters.storing import LetterStore, TargetPartition
from node.delivery.dead_letters.targets import RouteDigest
from node.delivery.dead_letters.transit import DestinationKey, Outcome, Transit
from node.delivery.kafka_groups.configs import group_settings
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.commands import DeadLetterOrigin
from node.partition.offset_bits import range_bits
from node.partition.queues.update import (
    LetterCopies,
    LetterRoute,
)
from node.store.metadata.copies import is_inert
from node.store.metadata.holding_queues import held_for
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.restore.apply import hidden_shared_count
from node.store.metadata.restore.commands import restore_of
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.kafka_configs import GROUP_LETTERS_CONFIG, takes_group_letters
from node.store.metadata.topics.model import Topic, namespace_of
from quorumq.v1.queues_pb2 import DeathOrigin

_ASK_TIMEOUT_S = 10.0


class MissingTopic(Exception):
    """The dead-letter topic does not exist, and the queue can keep the letters meanwhile."""

    def __init__(self, refused: RequestRefused) -> None:
        super().__init__(refused)
        self.refused = refused


def check_active(source: Topic | None) -> Topic:
    """Returns a subscription's topic. Raises RequestRefused unless it may send letters."""
    if source is None:
        raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted")
    if is_inert(source):
        text = f"{source.name} is an inert copy; see `quorumq topic activate`"
        raise RequestRefused("OPERATION_CONFLICT", text)
    return source


def partition_for(target: Topic, origin: DeadLetterOrigin) -> TargetPartition:
    """A repeat is recognized only by the same partition, so added ones are not used."""
    return TargetPartition(target.group_ids[origin.partition % target.initial_partitions])


@dataclass(eq=False, kw_only=True)
class LetterSender:
    """Sends the letters of one queue's leader. DeadLetterMover describes `names_of` and `admit`."""

    leader: QueueLeader
    router: PartitionRouter
    store: LetterStore
    exchanges: DeadLetterRouter
    counters: NodeCounters
    names_of: Callable[[str], tuple[str, str] | None]
    admit: Callable[[str, str, str], None]
    digest: Callable[[LetterRoute], RouteDigest]

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        self._letters = self.leader.queue.dead_letters

    def active_source(self) -> Topic:
        """Returns the queue's topic. Raises RequestRefused unless it may send letters."""
        topic = self._catalog.topic(self.leader.local.topic)
        if topic is not None and is_inert(topic):
            # An operator removes the exchange of a copy so that its letters never go there.
            self.leader.dead_letters.forget_former_route()
        return check_active(topic)

    def send(
        self, source: Topic, batch: list[GivenUp], target: LetterRoute | str, transit: Transit
    ) -> Awaitable[Outcome]:
        """Makes one attempt to store letters of the transit's series, through an exchange or in
        the topic that `target` names. Raises RequestRefused or MissingTopic."""
        leader = self.leader
        source_id = numbered_by(self.router, leader.local, source)
        if slot := self._letters.series_of(batch[0].number).slot:
            source_id += f" slot {slot}"
        origin = DeadLetterOrigin(
            source_id,
            leader.local.partition,
            leader.queue.subscription_id,
            transit.first_number,
        )
        if (served := held_for(self._catalog, source.name)) is not None:
            return self._to_served_topic(served, origin, batch, transit)
        if isinstance(target, str):
            return self._to_topic(source, target, origin, batch)
        return self._through_exchange(source, target, origin, batch, transit)

    async def pace(self, batch: list[GivenUp]) -> None:
        """Waits as if the batch were written, which limits the rate at which letters are read."""
        await self.exchanges.copies.reserve(sum(len(one.data) for one in batch))

    async def _to_topic(
        self, source: Topic, name: str, origin: DeadLetterOrigin, batch: list[GivenUp]
    ) -> Outcome:
        try:
            target = await self.router.topic(name, None, Deadline(_ASK_TIMEOUT_S))
        except RequestRefused as refused:
            if refused.reason != "TOPIC_NOT_FOUND" or not self.leader.dead_letters.keeps_letters:
                raise
            raise MissingTopic(refused) from None
        subscription = self._catalog.subscription_by_id(origin.subscription_id)
        if subscription is not None:
            self.admit(subscription.name, source.name, target.name)
        partition = partition_for(target, origin)
        queue = subscription.name if subscription else ""
        are_bare = self._check_group_configs(source, queue, target)
        records = topic_records(source.name, origin.partition, queue, batch, are_bare=are_bare)
        stored_below = (await self.store.store(partition, origin, batch_of(records))).next_number
        count = min(stored_below - origin.number, len(records))
        self.counters.plain_dead_letters += count
        return Outcome(stored=range_bits(0, count))

    def _check_group_configs(self, source: Topic, queue: str, target: Topic) -> bool:
        """Returns whether a share group wants its letters without their records. Raises
        RequestRefused while its dead-letter topic is closed to share groups."""
        group = group_settings(self._catalog, queue)
        if group.errors_deadletterqueue_topic_name != target.name:
            return False
        stored = stored_group(self._catalog, queue)
        if stored is None or source.name not in stored.topics:
            return False  # The queue only has the same name as the group.
        if not takes_group_letters(target.settings):
            text = f"the dead-letter topic has {GROUP_LETTERS_CONFIG}=false"
            raise RequestRefused("OPERATION_CONFLICT", text)
        return not group.errors_deadletterqueue_copy_record_enable

    async def _to_served_topic(
        self, name: str, origin: DeadLetterOrigin, batch: list[GivenUp], transit: Transit
    ) -> Outcome:
        """Moves the due records of a holding queue. They wait while a queue is full."""
        topic = await self.router.topic(name, None, Deadline(_ASK_TIMEOUT_S))
        letters = await self._converted(batch, origin, due_message)
        bits = sum(1 << letter_index for letter_index in letters)
        key = DestinationKey(topic.topic_id)
        plan = RoutePlan(self._catalog, namespace_of(name), DEFAULT_EXCHANGE, letters)
        plan.destinations[key] = Destination(None, topic, bits)
        if await self.exchanges.copies.store_all(plan, origin, transit):
            raise RequestRefused("QUOTA", f"a queue of topic {topic.name} is full")
        if key in transit.obstacles:
            raise transit.obstacles[key]
        return Outcome(stored=bits)

    async def _through_exchange(
        self,
        source: Topic,
        route: LetterRoute,
        origin: DeadLetterOrigin,
        batch: list[GivenUp],
        transit: Transit,
    ) -> Outcome:
        names = self.names_of(origin.subscription_id)
        subscription = self._catalog.subscription_by_id(origin.subscription_id)
        if names is None or subscription is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted")
        namespace, queue = names
        if source.restored_by and self._is_being_restored(namespace, source):
            raise RequestRefused("OPERATION_CONFLICT", "some queues are not restored yet")
        settings = self.leader.settings()
        machine = self.leader.local.store.machine
        # Letters from before an upgrade are deduplicated by id instead of by number, and go first.
        unnumbered_end = self._letters.first_number + machine.origins.unnumbered(
            machine.machine_version, self.leader.queue
        )
        unnumbered = [one for one in batch if one.number < unnumbered_end]
        death_origin = DeathOrigin(
            topic=source.name, subscription=subscription.name, partition=origin.partition
        )

        def convert(given_up: GivenUp) -> RoutedLetter:
            name = settings.former_name or queue
            letter = routed_letter(given_up, name, death_origin, settings, route)
            if unnumbered:  # Earlier releases give a letter the same id.
                prefix = f"{origin.topic_id}/{origin.partition}/{origin.subscription_id}"
                letter.record.dedup_id = f"{prefix}/{given_up.number}"
            return letter

        letters = await self._converted(unnumbered or batch, origin, convert)
        plan = RoutePlan(self._catalog, namespace, route.exchange, letters)
        plan.must_arrive = settings.is_at_least_once or self.leader.dead_letters.keeps_letters
        plan.uses_publisher = bool(unnumbered)
        former_sources = {queue: sum(1 << index for index in letters)} if route.end_number else {}
        await self.exchanges.resolve(plan, former_sources)
        if route.exchange == DEFAULT_EXCHANGE and route.routing_key is None:
            # Only the letters say where they go, so no deny entry has followed them in advance.
            await self.exchanges.close_destinations(plan, queue)
        if plan.must_arrive:
            return await self._route_owed(plan, route, origin, transit)
        return await self.exchanges.route(plan, origin, transit)

    async def _route_owed(
        self, plan: RoutePlan, route: LetterRoute, origin: DeadLetterOrigin, transit: Transit
    ) -> Outcome:
        """Makes an attempt, and logs the destinations of the letters that must wait.

        It also logs them before it sends anything. The next leader could not otherwise tell that a
        copy went to a queue which has been deleted since.
        """
        recorded = self._letters.series_of(origin.number).copies_from(origin.number)
        owed = OwedCopies(plan, recorded, lambda: self.digest(route).exchanges)
        owed.mark_plan()
        await self._record_copies(origin, owed.changes(transit, owed.unrecorded()))
        if self.leader.has_ended:
            raise RequestRefused("NO_LEADER", "the queue's leader is changing")
        outcome = await self.exchanges.route(plan, origin, transit)
        await self._record_copies(origin, owed.changes(transit, outcome.waiting))
        return outcome

    async def _record_copies(self, origin: DeadLetterOrigin, copies: list[LetterCopies]) -> None:
        if copies:
            await self.leader.dead_letters.record_copies(origin.number, copies)

    async def _converted(
        self,
        batch: list[GivenUp],
        origin: DeadLetterOrigin,
        convert: Callable[[GivenUp], RoutedLetter],
    ) -> dict[int, RoutedLetter]:
        letters = await self.exchanges.copies.work().run(mapped(convert, batch))
        indexes = (given_up.number - origin.number for given_up in batch)
        return dict(zip(indexes, letters, strict=True))

    def _is_being_restored(self, namespace: str, source: Topic) -> bool:
        """Returns whether the source's restore still has hidden queues, which are on no route."""
        return hidden_shared_count(self._catalog, source) > 0 or any(
            other.is_hidden and restore_of(other) == restore_of(source)
            for other in self._catalog.topics_in(namespace)
        )
