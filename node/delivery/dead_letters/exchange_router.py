"""Sends a batch of dead letters through an exchange, and decides what becomes of each.

A letter waits until every queue on its current route has stored it or refused it for good. It is
then stored if any has it, and dropped otherwise. If the plan's letters `must_arrive`, no
refusal is final, and a letter without a route waits too.

Sets of letters are bitmaps of their indexes (transit.py). A RoutePlan has the destinations of one
attempt, and a Transit remembers their answers across attempts. An *obstacle* is an error that makes
letters wait.

Replicated queues get their letters through `PartitionCopies`, which recognizes repeats. The others,
such as exclusive queues, get them *published* like a client's messages.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace

from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns, pause_if_due
from node.delivery.dead_letters.partition_copies import PartitionCopies
from node.delivery.dead_letters.routes import Exchanges, LetterCopy, ReceivingQueue, RoutePlan
from node.delivery.dead_letters.transit import DestinationKey, Outcome, Transit
from node.log.events.drops import refused_letters
from node.log.events.service import EventLog
from node.partition.commands import DeadLetterOrigin
from node.partition.offset_bits import offsets_of
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, ExchangeKind, StoredExchange

# The queue is full, or can never store the record. An operator can fix any other refusal.
_FINAL_REASONS = frozenset({"QUOTA", "RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH"})


@dataclass(eq=False)
class DeadLetterRouter:
    """Routes the dead letters of all queues of a node. `exchanges` is a function, because routing
    is built after this object. `extend_denies` is that of the SourceRecorder."""

    copies: PartitionCopies
    exchanges: Callable[[], Exchanges]
    counters: NodeCounters
    events: EventLog
    extend_denies: Callable[[str, str, list[str]], Awaitable[set[str]]]

    async def resolve(self, plan: RoutePlan, former_sources: Mapping[str, int]) -> None:
        """Resolves a new plan. `former_sources` has the letters of each queue that may have
        lost this route, so that its deny entries do not follow it. Raises RequestRefused."""
        await plan.resolve(self.exchanges())
        for source, bits in former_sources.items():
            destinations = plan.destinations.values()
            exposed = await self.close_destinations(plan, source)
            for destination in destinations:
                if destination.queue and destination.queue.resource in exposed:
                    destination.bits &= ~bits
                for queue in destination.redrives:
                    if queue.resource in exposed:
                        destination.redrives[queue] &= ~bits

    async def close_destinations(self, plan: RoutePlan, source: str) -> set[str]:
        """Extends the deny entries of a queue to the destinations of a resolved plan. Returns those
        that they still do not cover. Raises RequestRefused."""
        destinations = plan.destinations.values()
        names = [one.queue.resource for one in destinations if one.queue]
        names += [queue.resource for one in destinations for queue in one.redrives]
        return await self.extend_denies(plan.namespace, source, names)

    async def route(self, plan: RoutePlan, origin: DeadLetterOrigin, transit: Transit) -> Outcome:
        """Makes one attempt with a resolved plan. Raises RequestRefused."""
        for key, destination in plan.destinations.items():
            if destination.inherited and key not in transit.obstacles:
                await self._store_inherited(plan, origin, transit, key)
        overflowing = await self.copies.store_all(plan, origin, transit)
        for key, bits in overflowing.items():
            if plan.destinations[key].redrives:
                await self._redrive(plan, origin, transit, key, bits)
            if key not in transit.obstacles and (refused := transit.unanswered(key, bits)):
                self._note_refusal(plan, transit, key, refused, _queue_full())
        published = await self._publish(plan, transit)
        outcome = _outcome(plan, transit)
        self._count(plan, outcome, published)
        return outcome

    async def _store_inherited(
        self, plan: RoutePlan, origin: DeadLetterOrigin, transit: Transit, key: DestinationKey
    ) -> None:
        """Gives a queue its own copy of the letters that its topic has stored for a deleted queue.

        The queue may begin after those copies, and the topic would ignore an ordinary repeat.
        """
        destination = plan.destinations[key]
        inherited = transit.unanswered(key, destination.inherited)
        if destination.topic is None or not inherited:
            return
        try:
            stored = await self.copies.stored_in(
                destination.topic.group_ids, key.addressee, replace(origin, bits=inherited)
            )
        except RequestRefused as refused:
            transit.obstacles[key] = refused
            return
        attempt = Transit()
        if await self.copies.store_all(plan.addressed(key, stored), origin, attempt):
            transit.obstacles[key] = _queue_full()
        transit.note_attempt(key, attempt)

    async def _redrive(
        self,
        plan: RoutePlan,
        origin: DeadLetterOrigin,
        transit: Transit,
        key: DestinationKey,
        bits: int,
    ) -> None:
        """Offers the letters that a full queue has refused to the dead-letter queue of its SNS
        subscription. Whether that stores them or is unavailable counts for the full queue."""
        attempt = Transit()
        await self.copies.store_all(await in_turns(plan.redriven(key, bits)), origin, attempt)
        transit.note_attempt(key, attempt)

    async def _publish(self, plan: RoutePlan, transit: Transit) -> int:
        """Publishes the letters to the queues that need that, such as exclusive ones. Returns the
        bits of those letters."""
        queues_by_letter = _queues_to_publish_to(plan, transit)
        if not queues_by_letter:
            return 0
        copies = []
        for letter_index, receivers in queues_by_letter.items():
            record = plan.letters[letter_index].record
            copies.append(LetterCopy(record.SerializeToString(), receivers, bool(record.dedup_id)))
        answers = await self.exchanges().copy_letters(plan.namespace, plan.exchange, copies)
        for (letter_index, receivers), refusals in zip(
            queues_by_letter.items(), answers, strict=True
        ):
            for queue in receivers:
                key = DestinationKey(queue.storage_id)
                if (refused := refusals.get(queue.storage_id)) is None:
                    transit.note_stored(key, 1 << letter_index)
                else:
                    self._note_refusal(plan, transit, key, 1 << letter_index, refused)
            await pause_if_due()
        return sum(1 << letter_index for letter_index in queues_by_letter)

    def _note_refusal(
        self,
        plan: RoutePlan,
        transit: Transit,
        key: DestinationKey,
        bits: int,
        refused: RequestRefused,
    ) -> None:
        """Makes the letters wait for this destination, or counts them as lost to it."""
        if plan.must_arrive or not _is_final(refused):
            transit.obstacles.setdefault(key, refused)
            return
        transit.note_answered(key, bits)
        self.counters.lost_dead_letters += bits.bit_count()
        if (queue := plan.destinations[key].queue) is not None:
            names = queue.resource, queue.subscription or ""
            self.events.tally(
                refused_letters, bits.bit_count(), plan.catalog, *names, refused.reason
            )

    def _count(self, plan: RoutePlan, outcome: Outcome, published: int) -> None:
        """Counts the letters that have ended. The publisher has counted those that it routed."""
        routed = plan.routed & ~outcome.waiting
        self.counters.routed_messages += (routed & ~published).bit_count()
        # Letters that only go to delay queues for a retry, or have expired, are not counted here.
        not_retried = offsets_of(0, routed & ~plan.retried)
        unexpired = [index for index in not_retried if not plan.letters[index].has_expired]
        self.counters.routed_dead_letters += len(unexpired)
        unroutable = outcome.dropped & ~plan.routed
        if unroutable:
            self._report_unroutable(plan, unroutable)

    def _report_unroutable(self, plan: RoutePlan, unroutable: int) -> None:
        self.counters.lost_dead_letters += unroutable.bit_count()
        # If the exchange does not exist, a stand-in gives the event its name.
        exchange = plan.catalog.exchange(plan.namespace, plan.exchange) or StoredExchange(
            namespace=plan.namespace, name=plan.exchange, kind=ExchangeKind.DIRECT
        )
        for letter_index in offsets_of(0, unroutable):
            self.events.unroutable.at_exchange(exchange, plan.letters[letter_index].record.subject)


def _queue_full() -> RequestRefused:
    return RequestRefused("QUOTA", "the queue has reached its maximum length")


def _is_final(refused: RequestRefused) -> bool:
    return refused.reason in _FINAL_REASONS and not refused.error.retriable


def _queues_to_publish_to(plan: RoutePlan, transit: Transit) -> dict[int, list[ReceivingQueue]]:
    """Returns the queues by the index of each letter. Letters with the same queues share a list.

    These queues cannot recognize a repeat, which a new leader would send for any letter that still
    waits. A letter is therefore postponed while one of its replicated destinations is unavailable.
    """
    postponed = 0
    queues_by_letters: dict[int, list[ReceivingQueue]] = {}
    for key, destination in plan.destinations.items():
        bits = transit.unanswered(key, destination.bits)
        if (obstacle := transit.obstacles.get(key)) is not None:
            if destination.topic is not None and not _is_final(obstacle):
                postponed |= bits
        elif bits and destination.queue is not None:
            queues_by_letters.setdefault(bits, []).append(destination.queue)
    queues_by_letter: dict[int, list[ReceivingQueue]] = {}
    for bits, receivers in queues_by_letters.items():
        for letter_index in offsets_of(0, bits & ~postponed):
            earlier = queues_by_letter.get(letter_index)
            queues_by_letter[letter_index] = receivers if earlier is None else earlier + receivers
    return dict(sorted(queues_by_letter.items()))


def _outcome(plan: RoutePlan, transit: Transit) -> Outcome:
    """Divides the letters into stored, dropped and waiting ones, and notes in `transit` where
    the waiting ones go."""
    waiting = 0
    obstacle = None
    transit.forget_routes(plan.bits)
    for key, destination in plan.destinations.items():
        if bits := transit.unanswered(key, destination.bits):
            waiting |= bits
            transit.routes[key] = transit.routes.get(key, 0) | bits
            obstacle = obstacle or transit.obstacles.get(key)
    unroutable = (plan.bits & ~plan.routed) | plan.off_route
    if plan.must_arrive and unroutable:
        waiting |= unroutable
        transit.unroutable |= unroutable
        transit.no_route = _no_route(plan)
        obstacle = obstacle or transit.no_route
    ended = plan.bits & ~waiting
    stored = ended & transit.stored
    dropped = ended & ~transit.stored
    return Outcome(stored, dropped, waiting, obstacle)


def _no_route(plan: RoutePlan) -> RequestRefused:
    if plan.off_route & plan.routed:
        text = "a queue that has yet to store them was deleted, or has lost its exchange"
    elif plan.exchange == DEFAULT_EXCHANGE:
        text = "the default exchange has no queue for them"
    elif plan.catalog.exchange(plan.namespace, plan.exchange) is None:
        text = f"exchange {plan.exchange!r} does not exist"
    else:
        text = f"exchange {plan.exchange!r} has no queue for them"
    return RequestRefused("OPERATION_CONFLICT", text)
