"""Sends dead letters through an exchange: those of replicated queues, and those from memory.

A batch of letters is resolved into a RoutePlan (routes.py), and then stored in each destination.
Its *origin* names the source and numbers the letters, so that a partition recognizes a repeat. In
all `bits`, bit n stands for the n-th letter of the batch.

The mover calls `route` for replicated queues. `submit` and `route_held` take records that no
partition has numbered, and use this process as their origin.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import islice
from typing import NamedTuple
from weakref import WeakValueDictionary

from cluster import features
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer, batch_length
from node.base.counters import NodeCounters
from node.base.records.batches import batch_of
from node.base.records.deaths import add_death, cycle_queues
from node.base.records.delay_header import delayed_copy
from node.base.records.headers import exchange_field, exchange_of, remove_exchange, remove_headers
from node.base.records.ingest import RESERVED_PREFIX
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all, ask_each
from node.base.work.budget import BYTES_PER_US, RECORD_US
from node.delivery.dead_letters.letters import (
    BATCH_BYTES,
    BATCH_RECORDS,
    retry_after_s,
)
from node.delivery.dead_letters.routes import (
    Exchanges,
    LetterCopy,
    RoutedLetter,
    RoutePlan,
    split_by_partition,
)
from node.delivery.dead_letters.storing import LetterStore, TargetPartition
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.log.events.unroutable import UnroutableMessages
from node.log.produce.fan_out_window import FanOutWindow, is_wide
from node.log.produce.group_appends import COPIED_BYTES_MAX, COPIES_MAX
from node.log.produce.group_requests import GroupRequests
from node.log.produce.overflow import records_in
from node.partition.commands import Append, DeadLetterOrigin
from node.partition.offset_bits import bytes_of, offsets_of, run_bits
from node.store.metadata.holding_queues import held_for
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.routing.model import DEFAULT_EXCHANGE, ExchangeKind, StoredExchange
from node.store.metadata.shared.model import topic_of_instance
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.replica.local import LocalReplica
from node.v1 import command_pb2
from node.v1.shared_pb2 import AppendCopiesRequest
from quorumq.v1 import queues_pb2
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, Death, DeathOrigin, DeathReason
from quorumq.v1.records_pb2 import Record

logger = logging.getLogger(__name__)

PENDING_BYTES_MAX = 32 << 20
_RECORD_OVERHEAD_BYTES = 512
_MEMORY_ATTEMPTS_MAX = 12  # They take about a minute, longer than an election or a backup's hold.
_BATCH_US = 300  # to send and store a batch, without its records
# The queue is full, or can never store the record. An operator can fix any other refusal.
_FINAL = frozenset({"QUOTA", "RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH"})


def dead_letter(
    record: Record, queue: str, reason: DeathReason, origin: DeathOrigin, routing_key: str | None
) -> RoutedLetter:
    """Turns the record into the message that the dead-letter exchange routes."""
    origin.exchange, origin.routing_key = exchange_of(record), record.subject
    death = Death(
        queue=queue,
        reason=reason,
        first_at_ms=origin.at_ms,
        exchange=origin.exchange,
        routing_keys=[record.subject],
    )
    history = add_death(record, death, origin)
    # A record from a dead-letter topic has such headers.
    remove_headers(record, lambda name: name.startswith(RESERVED_PREFIX))
    remove_exchange(record)
    if routing_key is not None:
        record.subject = routing_key
    record.dedup_id = ""  # The next queue would take a returning message for a repeat.
    return RoutedLetter(record, frozenset(cycle_queues(history)), reason == DEATH_REASON_EXPIRED)


class _Share(NamedTuple):
    """Names the letters for one partition, those of them that are delayed, and the shared group
    that can store them with those of other partitions, or 0."""

    bits: int
    delayed: int
    host_id: int


def _equal_shares(shares: dict[TargetPartition, _Share]) -> list[list[TargetPartition]]:
    """Returns the sets of partitions that get the same batch in the same shared group."""
    targets: dict[_Share, list[TargetPartition]] = {}
    for target, share in shares.items():
        if share.host_id:
            targets.setdefault(share, []).append(target)
    return [some for some in targets.values() if len(some) > 1]


def _batch_of_letters(records: Sequence[bytes], header: bytes, bits: int, delayed: int) -> bytes:
    copies = [
        (delayed_copy(records[n]) if delayed >> n & 1 else records[n]) + header
        for n in offsets_of(0, bits)
    ]
    return batch_of(copies)


def _copies_request(
    targets: Sequence[TargetPartition], origin: DeadLetterOrigin, batch: bytes
) -> AppendCopiesRequest:
    return AppendCopiesRequest(
        batches=[batch],
        numbers=[topic_of_instance(target.group_id) for target in targets],
        batch_places=[0] * len(targets),
        origin=command_pb2.DeadLetterOrigin(
            topic_id=origin.topic_id,
            partition=origin.partition,
            subscription_id=origin.subscription_id,
            number=origin.number,
            bits=bytes_of(origin.bits),
        ),
    )


class _PendingLetter(NamedTuple):
    letter: RoutedLetter
    size: int
    on_end: Callable[[bool], None] | None


@dataclass(eq=False)
class _HeldLetters:
    """Lists the letters of one origin that are not stored yet, in the order of their callers."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting: dict[object, RoutedLetter] = field(default_factory=dict)

    def next_batch(self) -> dict[object, RoutedLetter]:
        sizes = (letter.record.ByteSize() for letter in self.waiting.values())
        return dict(islice(self.waiting.items(), batch_length(sizes, BATCH_RECORDS, BATCH_BYTES)))


@dataclass(eq=False)
class DeadLetterRouter:
    """Serves all queues of a node.

    `names_of` returns the namespace and the name of the queue that has a subscription id.
    `exchanges` and `groups` are functions because they feed the queues, and so are built later.
    """

    router: PartitionRouter
    store: LetterStore
    exchanges: Callable[[], Exchanges]
    groups: Callable[[], GroupRequests]
    names_of: Callable[[str], tuple[str, str] | None]
    tasks: TaskGroup
    wall_ms: Callable[[], int]
    counters: NodeCounters
    window: FanOutWindow
    unroutable: UnroutableMessages

    def __post_init__(self) -> None:
        self._turn = asyncio.Lock()
        # By namespace and exchange, so that a slow exchange delays no other.
        self._pending = Coalescer(self.tasks, "dead letters", self._route_next)
        self._pending_bytes = 0
        self._is_full = False
        # Numbers start again with each process, which therefore is an origin of its own.
        self._process = f"memory of node {self.router.node_id} since {self.wall_ms()}"
        self._next_number = 1
        self._held_turns: WeakValueDictionary[str, _HeldLetters] = WeakValueDictionary()

    async def spend(self, cost_us: int) -> None:
        """Waits until the node's work budget allows this much."""
        # Concurrent senders take turns, or they would all resume in the same iteration.
        async with self._turn:
            await self.exchanges().pace(cost_us)

    async def route(self, plan: RoutePlan, origin: DeadLetterOrigin) -> None:
        """Resolves a new plan and stores its letters, whose numbers begin at the origin's.

        A letter is dropped if it has no route or a queue is full. Raises RequestRefused if the call
        should be repeated.
        """
        await plan.resolve(self.exchanges())
        letters = plan.letters
        records = [letter.record.SerializeToString() for letter in letters]
        lost = await self._store_all(plan, origin, records)
        # A queue in memory cannot recognize a repeat, so it is served when the others are done.
        lost += await self._copy_all(plan, records)
        unroutable = len(letters) - plan.routed.bit_count()
        self.counters.routed_messages += plan.routed.bit_count() - len(plan.copied)
        if unroutable:
            self._count_unroutable(plan)
        self.counters.lost_dead_letters += lost + unroutable
        final = offsets_of(0, plan.routed & ~plan.retried)
        self.counters.routed_dead_letters += sum(not letters[n].has_expired for n in final)

    def _count_unroutable(self, plan: RoutePlan) -> None:
        missing = StoredExchange(
            namespace=plan.namespace, name=plan.exchange, kind=ExchangeKind.DIRECT
        )
        exchange = self.router.catalog.exchange(plan.namespace, plan.exchange) or missing
        for place in offsets_of(0, run_bits(0, len(plan.letters)) & ~plan.routed):
            self.unroutable.at_exchange(exchange, plan.letters[place].record.subject)

    async def forward(
        self, topic: Topic, letters: Sequence[RoutedLetter], origin: DeadLetterOrigin
    ) -> None:
        """Stores the letters in one topic. Raises RequestRefused if the call should be repeated,
        which includes a full queue."""
        shares = {(topic.topic_id, ""): run_bits(0, len(letters))}
        plan = RoutePlan(
            self.router.catalog, namespace_of(topic.name), DEFAULT_EXCHANGE, letters, shares, shares
        )
        records = [letter.record.SerializeToString() for letter in letters]
        if await self._store_all(plan, origin, records):
            raise RequestRefused("QUOTA", f"a queue of topic {topic.name} is full")

    def admit(self, dispatchers: DispatcherRegistry, local: LocalReplica, append: Append) -> bool:
        """Implements AppendGate. Refuses a batch that would overfill a queue, and dead-letters its
        records if the queue says so."""
        verdict = dispatchers.admit(local, append)
        if isinstance(verdict, bool):
            return verdict
        leader, overflow = verdict
        rules = leader.settings().rules
        assert rules is not None
        is_kept = (
            rules.overflow == queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX and overflow.refused
        )
        # The refusal aborts a transaction, none of whose records may appear anywhere.
        is_kept = is_kept and append.transaction is None
        is_kept = is_kept and not self.is_forwarded(append.origin)
        names = self.names_of(leader.queue.subscription_id) if is_kept else None
        if names is not None and rules.dead_letter_exchange is not None:
            self.submit(
                *names,
                records_in(append)[: overflow.refused],
                queues_pb2.DEATH_REASON_MAXLEN,
                exchange=rules.dead_letter_exchange,
                routing_key=rules.dead_letter_routing_key,
            )
        raise overflow.refusal()

    def is_forwarded(self, origin: DeadLetterOrigin | None) -> bool:
        """Returns whether a batch comes from a holding queue, which repeats it after a refusal."""
        catalog = self.router.catalog
        row = catalog.subscription_by_id(origin.subscription_id) if origin else None
        source = catalog.topic(row.topic) if row else None
        return source is not None and held_for(catalog, source.name) is not None

    async def _store_all(
        self, plan: RoutePlan, origin: DeadLetterOrigin, records: Sequence[bytes]
    ) -> int:
        """Stores one batch in each partition, and returns how many copies were refused."""
        shares = await self._shares(plan, origin)
        is_paced = is_wide(len(shares), (len(shares) - 1) * sum(map(len, records)))
        # The queues of a fanout share one batch.
        batch_for = lru_cache(1)(partial(_batch_of_letters, records, exchange_field(plan.exchange)))

        async def store_together(targets: list[TargetPartition]) -> None:
            share = shares[targets[0]]
            batch = batch_for(share.bits, share.delayed)
            at_once = max(1, min(COPIES_MAX, COPIED_BYTES_MAX // len(batch)))
            for first in range(0, len(targets), at_once):
                some = targets[first : first + at_once]
                request = _copies_request(some, replace(origin, bits=share.bits), batch)
                fan_out = plan.exchange if is_paced else None
                for place in await self._store_copies(share.host_id, request, fan_out):
                    plan.stored |= shares.pop(some[place]).bits

        async def store(target: TargetPartition) -> int:
            bits = shares[target].bits
            batch = batch_for(bits, shares[target].delayed)
            await self.spend(_BATCH_US + RECORD_US * bits.bit_count() + len(batch) // BYTES_PER_US)
            place = self.window.passing(plan.exchange, target.group_id, len(batch))
            async with place if is_paced else nullcontext():
                response = await self.store.store(target, replace(origin, bits=bits), batch)
            plan.stored |= int.from_bytes(response.stored_bits, "little")
            return response.refused_records

        # Whatever the groups have not confirmed is sent again, which its origin makes harmless.
        await ask_all(_equal_shares(shares), store_together)
        targets = list(shares)
        refused = 0
        for target, answer in zip(targets, await ask_all(targets, store), strict=True):
            if not isinstance(answer, RequestRefused):
                refused += answer
            elif not self.router.is_deleted(target.group_id):
                raise answer
        return refused

    async def _shares(
        self, plan: RoutePlan, origin: DeadLetterOrigin
    ) -> dict[TargetPartition, _Share]:
        """Returns what each partition has yet to get."""
        catalog = self.router.catalog
        shares = {}
        for (topic_id, addressee), bits in plan.topics.items():
            if (topic := catalog.topic_by_id(topic_id)) is None:
                continue
            new = bits & ~await self._stored_before_growth(topic, addressee, origin, bits)
            plan.stored |= bits ^ new
            prompt = plan.prompt.get((topic_id, addressee), 0)
            host_id = 0 if addressee or catalog.is_mirrored else self.groups().host_of(topic)
            if host_id and not self.router.reaches_leader(host_id):
                host_id = 0  # The other queues must not wait for it.
            parts = split_by_partition(topic, addressee, plan.letters, new, origin.partition)
            for target, part in parts.items():
                if part:
                    shares[target] = _Share(part, part & ~prompt, host_id)
            await self.spend(RECORD_US * (new.bit_count() if topic.partitions > 1 else 1))
        return shares

    async def _store_copies(
        self, host_id: int, request: AppendCopiesRequest, fan_out: str | None
    ) -> list[int]:
        """Returns the places of the copies that are stored. Raises RequestRefused."""
        count = len(request.numbers)
        size = len(request.batches[0])
        await self.spend(_BATCH_US + size // BYTES_PER_US)
        async with self.window.passing_copies(fan_out, host_id, lambda: (count, count * size)):
            response = await self.groups().send(host_id, request, Deadline(HOLD_S))
        return sorted(set(range(count)).difference(response.unstored))

    async def _stored_before_growth(
        self, topic: Topic, addressee: str, origin: DeadLetterOrigin, bits: int
    ) -> int:
        """Returns the letters that the topic has already, since an earlier attempt may have placed
        them by an earlier slot map. The fences of a growth refuse any that are still under way."""
        if not topic.growths:
            return 0

        async def ask(group_id: int) -> int:
            target = TargetPartition(group_id, addressee=addressee)
            return await self.store.stored(target, replace(origin, bits=bits))

        stored, older = 0, len(topic.growths[-1].boundary_offsets)
        for answer in await ask_each(topic.group_ids[:older], ask):
            stored |= answer
        return stored

    async def _copy_all(self, plan: RoutePlan, records: Sequence[bytes]) -> int:
        """Passes copies to the publisher, and returns how many were refused for good."""
        copies = [
            LetterCopy(records[place], queues, bool(plan.letters[place].record.dedup_id))
            for place, queues in sorted(plan.copied.items())
        ]
        if not copies:
            return 0
        outcomes = await self.exchanges().copy_letters(plan.namespace, plan.exchange, copies)
        for place, outcome in zip(sorted(plan.copied), outcomes, strict=True):
            plan.stored |= (outcome is None) << place
        refusals = [refused for refused in outcomes if refused is not None]
        for refused in refusals:
            if refused.error.retriable or refused.reason not in _FINAL:
                raise refused
        if unexpected := [refused for refused in refusals if refused.reason != "QUOTA"]:
            text = "exchange %r of namespace %s dropped %d dead letters: %s"
            logger.warning(text, plan.exchange, plan.namespace, len(unexpected), unexpected[0])
        return len(refusals)

    @property
    def has_room(self) -> bool:
        """Returns whether `submit` accepts a record of any size."""
        return self._pending_bytes < PENDING_BYTES_MAX // 4

    def submit(
        self,
        namespace: str,
        queue: str,
        records: Sequence[Record],
        reason: DeathReason,
        *,
        exchange: str,
        routing_key: str | None,
        on_end: Callable[[bool], None] | None = None,
    ) -> None:
        """Routes records that no partition stores, in order. A crash loses them.

        The records are not modified. Those beyond PENDING_BYTES_MAX are dropped. A caller that has
        checked `has_room` learns from `on_end` whether a destination has stored its record.
        """
        try:
            pending = self._pending[namespace, exchange]
        except TaskGroupClosing:
            return
        origin = DeathOrigin(at_ms=self.wall_ms())
        for place, record in enumerate(records):
            data = record.SerializeToString()
            size = len(data) + _RECORD_OVERHEAD_BYTES
            if self._pending_bytes + size > PENDING_BYTES_MAX:
                if not self._is_full:
                    logger.warning("dead letters of queue %r are dropped: too many wait", queue)
                self._is_full = True
                self.counters.lost_dead_letters += len(records) - place
                return
            self._pending_bytes += size
            letter = dead_letter(Record.FromString(data), queue, reason, origin, routing_key)
            pending.append(_PendingLetter(letter, size, on_end))

    async def route_held(
        self, namespace: str, exchange: str, source_id: str, letter: RoutedLetter
    ) -> None:
        """Routes a record that a consumer on this node still holds, for a queue that would drop it.

        `source_id` is the id of its topic, if it has one. Raises RequestRefused.
        """
        # A partition takes a number for a repeat once it has stored a higher one of that origin.
        source = f"{source_id} held in {namespace} for {exchange} in the {self._process}"
        held, key = self._held_turns.setdefault(source, _HeldLetters()), object()
        held.waiting[key] = letter
        try:
            async with held.turn:
                while key in held.waiting:
                    batch = held.next_batch()
                    await self._route_numbered(namespace, exchange, source, list(batch.values()))
                    for stored in batch:
                        held.waiting.pop(stored, None)
        finally:
            held.waiting.pop(key, None)

    async def _route_next(self, key: tuple[str, str], pending: deque[_PendingLetter]) -> None:
        namespace, exchange = key
        sizes = (one.size - _RECORD_OVERHEAD_BYTES for one in pending)
        batch = [pending.popleft() for _ in range(batch_length(sizes, BATCH_RECORDS, BATCH_BYTES))]
        letters = [one.letter for one in batch]
        stored = 0
        try:
            source = f"{self._process} to {exchange}"
            stored = await self._route_numbered(namespace, exchange, source, letters)
        except RequestRefused as refused:
            self.counters.lost_dead_letters += len(letters)
            logger.warning("dead letters for exchange %r may be lost: %s", exchange, refused)
        for place, one in enumerate(batch):
            self._pending_bytes -= one.size
            if one.on_end is not None:
                one.on_end(bool(stored >> place & 1))
        self._is_full &= self._pending_bytes > 0

    async def _route_numbered(
        self, namespace: str, exchange: str, source: str, letters: Sequence[RoutedLetter]
    ) -> int:
        """Returns `RoutePlan.stored`. Makes several attempts, and raises the last refusal."""
        origin = DeadLetterOrigin(source, 0, "", self._next_number)
        self._next_number += len(letters)
        is_upgraded = self.router.catalog.counters.machine_version >= features.ROUTED_LETTERS
        for attempt in range(1, _MEMORY_ATTEMPTS_MAX + 1):
            plan = RoutePlan(self.router.catalog, namespace, exchange, letters)
            plan.is_upgraded, plan.uses_publisher = is_upgraded, not is_upgraded
            try:
                await self.route(plan, origin)
                break
            except RequestRefused:
                # Without an origin, a repeat would be stored again.
                if not is_upgraded or attempt == _MEMORY_ATTEMPTS_MAX:
                    raise
            await asyncio.sleep(retry_after_s(attempt))
        return plan.stored
