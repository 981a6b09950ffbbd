"""Dead-letters the records that no partition stores, which a crash therefore loses.

These are the dead letters of exclusive queues, and the messages that REJECT_PUBLISH_DLX refuses.
This process numbers them, so that a partition recognizes a repeat. A *route* is a dead-letter
exchange with an optional routing key. Each route has a buffer, which a task sends batch by batch.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer, batch_length
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.conversion import dead_letter
from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.dead_letters.letters import BATCH_BYTES, BATCH_RECORDS, retry_after_s
from node.delivery.dead_letters.routes import RoutedLetter, RoutePlan
from node.delivery.dead_letters.targets import address_of
from node.delivery.dead_letters.transit import Outcome, Transit, wait_reason
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.log.events.drops import unsent_letters
from node.log.produce.overflow import records_in
from node.partition.commands import Append, DeadLetterOrigin
from node.partition.offset_bits import offsets_of
from node.partition.queues.update import LetterRoute
from node.store.metadata.holding_queues import held_for
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.local import LocalReplica
from quorumq.v1 import queues_pb2
from quorumq.v1.queues_pb2 import DeathOrigin, DeathReason
from quorumq.v1.records_pb2 import Record

logger = logging.getLogger(__name__)

PENDING_BYTES_MAX = 32 << 20
_RECORD_OVERHEAD_BYTES = 512


class _PendingLetter(NamedTuple):
    letter: RoutedLetter
    size: int
    on_end: Callable[[bool], None] | None
    queue: str
    catalog_version: int  # at which the queue had this route


@dataclass(eq=False)
class MemoryLetters:
    """Buffers a node's unstored dead letters, and routes them in batches. `names_of` returns the
    namespace and the name of the queue that has a subscription id."""

    router: PartitionRouter
    exchanges: DeadLetterRouter
    names_of: Callable[[str], tuple[str, str] | None]
    tasks: TaskGroup
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        # By namespace and route, so that an unavailable destination delays no other route.
        self._pending = Coalescer(self.tasks, "dead letters", self._route_next)
        self._pending_bytes = 0
        self.wait_reasons: dict[tuple[str, LetterRoute], str] = {}
        # Numbers start again with each process, which therefore is an origin of its own.
        self._process = f"memory of node {self.router.node_id} since {self.wall_ms()}"
        self._next_number = 1

    def has_room(self, namespace: str, route: LetterRoute) -> bool:
        """Returns whether `submit` accepts a record. Most room is reserved for idle routes."""
        is_busy = (namespace, route) in self._pending
        return self._pending_bytes < (PENDING_BYTES_MAX // 4 if is_busy else PENDING_BYTES_MAX)

    def submit(
        self,
        namespace: str,
        queue: str,
        records: Sequence[Record],
        reason: DeathReason,
        route: LetterRoute,
        on_end: Callable[[bool], None] | None = None,
        explanation: str = "",
    ) -> None:
        """Routes copies of the records in order. Those beyond PENDING_BYTES_MAX are dropped.

        A caller that has checked `has_room` learns from `on_end` whether its record was kept.
        """
        try:
            pending = self._pending[namespace, route]
        except TaskGroupClosing:
            return
        origin = DeathOrigin(at_ms=self.wall_ms(), reason=explanation)
        for accepted, record in enumerate(records):
            if self._pending_bytes >= PENDING_BYTES_MAX:
                self._report_excess(namespace, queue, len(records) - accepted)
                return
            data = record.SerializeToString()
            size = len(data) + _RECORD_OVERHEAD_BYTES
            self._pending_bytes += size
            letter = dead_letter(Record.FromString(data), queue, reason, origin, route.routing_key)
            pending.append(_PendingLetter(letter, size, on_end, queue, self.router.catalog.version))

    def _report_excess(self, namespace: str, queue: str, count: int) -> None:
        catalog = self.router.catalog
        self.exchanges.counters.lost_dead_letters += count
        self.exchanges.events.tally(
            unsent_letters, count, catalog, *address_of(catalog, namespace, queue)
        )

    def admit(self, dispatchers: DispatcherRegistry, local: LocalReplica, append: Append) -> bool:
        """Applies the queues' length limits to a batch. It implements AppendGate.

        Returns True if the batch may be proposed, and False if it must wait. If it would overfill a
        queue, this raises RequestRefused, and dead-letters the refused records if the queue says
        so. A batch with an `origin` consists of dead letters itself.
        """
        verdict = dispatchers.admit(local, append)
        if isinstance(verdict, bool):
            return verdict
        leader, overflow = verdict
        settings = leader.settings()
        source = self._source_settings(append.origin)
        is_bounded = self._is_due(append.origin) or (source is not None and source.is_at_least_once)
        if append.origin and settings.admits_excess_letters and not is_bounded:
            return True  # As in RabbitMQ.
        is_kept = source is not None and not source.drops_dead_letters
        will_repeat = is_bounded or is_kept
        rules = settings.rules
        assert rules is not None
        dead_letters_refused = rules.overflow == queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
        # The refusal aborts a transaction, none of whose records may appear anywhere.
        must_dead_letter = (
            dead_letters_refused
            and overflow.refused
            and append.transaction is None
            and not will_repeat
        )
        names = self.names_of(leader.queue.subscription_id) if must_dead_letter else None
        if names is not None and rules.dead_letter_exchange is not None:
            route = LetterRoute(rules.dead_letter_exchange, rules.dead_letter_routing_key)
            refused = records_in(append)[: overflow.refused]
            namespace, queue = names
            self.submit(namespace, queue, refused, queues_pb2.DEATH_REASON_MAXLEN, route)
        raise overflow.refusal()

    def _source_settings(self, origin: DeadLetterOrigin | None) -> QueueSettings | None:
        """Returns the settings of the replicated queue that has given up a batch, if any."""
        catalog = self.router.catalog
        subscription = catalog.subscription_by_id(origin.subscription_id) if origin else None
        return None if subscription is None else settings_with_policies(catalog, subscription)

    def _is_due(self, origin: DeadLetterOrigin | None) -> bool:
        """Returns whether a batch comes from a queue that holds delayed messages."""
        catalog = self.router.catalog
        subscription = catalog.subscription_by_id(origin.subscription_id) if origin else None
        source = None if subscription is None else catalog.topic(subscription.topic)
        return source is not None and held_for(catalog, source.name) is not None

    async def _route_next(
        self, key: tuple[str, LetterRoute], pending: deque[_PendingLetter]
    ) -> None:
        """Routes one batch, with as many attempts as it takes."""
        namespace, route = key
        sizes = (entry.size - _RECORD_OVERHEAD_BYTES for entry in pending)
        count = batch_length(sizes, BATCH_RECORDS, BATCH_BYTES)
        batch = {letter_index: pending.popleft() for letter_index in range(count)}
        source = f"{self._process} to {route.exchange!r} with {route.routing_key!r}"
        origin = DeadLetterOrigin(source, 0, "", self._next_number)
        self._next_number += count
        transit = Transit()  # remembers across attempts which destinations have which letters
        failures = 0
        while True:
            outcome = await self._attempt(namespace, route, batch, origin, transit)
            # In an outcome, bit n stands for `batch[n]`.
            for letter_index in offsets_of(0, outcome.stored | outcome.dropped):
                ended = batch.pop(letter_index)
                self._pending_bytes -= ended.size
                if ended.on_end is not None:
                    was_kept = bool(outcome.stored & (1 << letter_index))
                    ended.on_end(was_kept)
            if outcome.obstacle is None:
                self.wait_reasons.pop(key, None)
                return
            self.wait_reasons[key] = wait_reason(outcome.obstacle)
            if not failures:
                logger.warning(
                    "dead letters for exchange %r wait: %s", route.exchange, outcome.obstacle
                )
            failures += 1
            await asyncio.sleep(retry_after_s(failures))

    async def _attempt(
        self,
        namespace: str,
        route: LetterRoute,
        batch: Mapping[int, _PendingLetter],
        origin: DeadLetterOrigin,
        transit: Transit,
    ) -> Outcome:
        catalog = self.router.catalog
        letters = {letter_index: entry.letter for letter_index, entry in batch.items()}
        plan = RoutePlan(catalog, namespace, route.exchange, letters)
        transit.obstacles.clear()
        former_sources: dict[str, int] = {}
        if route.exchange or route.routing_key:  # Denies follow no route that leads to all queues.
            for letter_index, entry in batch.items():
                if entry.catalog_version != catalog.version:
                    former_sources[entry.queue] = (
                        former_sources.get(entry.queue, 0) | 1 << letter_index
                    )
        try:
            await self.exchanges.resolve(plan, former_sources)
            return await self.exchanges.route(plan, origin, transit)
        except RequestRefused as refused:
            return Outcome(obstacle=refused)
