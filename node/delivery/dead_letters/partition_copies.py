"""Stores a batch of routed dead letters in the partitions of its replicated destinations.

Sets of letters are bitmaps of their indexes (transit.py). The `origin` numbers the letters, so that
a partition ignores a repeat. A `Transit` remembers the destinations' answers across attempts.

Small topics can share one Raft group, their *host*. Partitions that get the same letters in the
same host are served by one request. Every other partition gets a request of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import NamedTuple

from node.base.records.batches import batch_of
from node.base.records.groups import named_group
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all, ask_each
from node.base.work.budget import WorkBudget
from node.base.work.pace import in_turns, pause_if_due
from node.base.work.steps import Steps
from node.delivery.dead_letters.routes import (
    Exchanges,
    RoutedLetter,
    RoutePlan,
    destination_deleted,
)
from node.delivery.dead_letters.storing import LetterStore, TargetPartition
from node.delivery.dead_letters.transit import DestinationKey, Transit
from node.log.produce.fan_out_window import FanOutWindow, is_wide
from node.log.produce.group_requests import GroupRequests
from node.partition.commands import DeadLetterOrigin
from node.partition.offset_bits import bytes_of, offsets_of
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.shared.model import topic_of_instance
from node.store.metadata.topics.key_hashes import partition_of_key
from node.store.metadata.topics.model import Topic
from node.v1 import command_pb2
from node.v1.shared_pb2 import AppendCopiesRequest

# All queues together send this much in one iteration of the event loop.
_BATCHES_PER_TURN = 8
_BYTES_PER_TURN = 1 << 20


class _Share(NamedTuple):
    """The letters that one partition has yet to get."""

    bits: int
    forms: tuple[tuple[Hashable, int], ...]  # divides `bits` as `Destination.forms` does
    host_id: int  # 0 if the partition needs a request of its own


class _Part(NamedTuple):
    """One partition of a destination."""

    destination: DestinationKey
    partition: TargetPartition


class _Batches:
    """Builds the batches of one attempt. It keeps each copy, and the latest batch, since the queues
    of a fanout usually want the same one."""

    def __init__(self, exchanges: Exchanges, exchange: str, records: Mapping[int, bytes]) -> None:
        self._exchanges = exchanges
        self._exchange = exchange
        self._records = records
        self._copies: dict[tuple[Hashable, int], bytes] = {}  # by form and letter
        self._latest: tuple[_Share, bytes] | None = None
        self._lock = asyncio.Lock()

    async def of(self, share: _Share) -> bytes:
        share = share._replace(host_id=0)
        async with self._lock:
            if self._latest is None or self._latest[0] != share:
                self._latest = share, await in_turns(self._build(share))
            return self._latest[1]

    def _build(self, share: _Share) -> Steps[bytes]:
        copies = {index: self._records[index] for index in offsets_of(0, share.bits)}
        for form, bits in share.forms:
            for index in offsets_of(0, bits):
                if (form, index) not in self._copies:
                    letter = self._exchanges.letter_forms(self._records[index], self._exchange)
                    self._copies[form, index] = yield from letter.record(form)
                    yield
                copies[index] = self._copies[form, index]
        return batch_of(list(copies.values()))


@dataclass(eq=False)
class PartitionCopies:
    """Serves all queues of a node. `exchanges` and `groups` are functions because their services
    feed the queues, and so are built later."""

    router: PartitionRouter
    store: LetterStore
    exchanges: Callable[[], Exchanges]
    groups: Callable[[], GroupRequests]
    window: FanOutWindow

    def work(self) -> WorkBudget:
        return self.exchanges().work

    async def reserve(self, batch_bytes: int) -> None:
        """Waits until the node's work budget allows sending a batch."""
        await self.work().reserve(1 / _BATCHES_PER_TURN + batch_bytes / _BYTES_PER_TURN)

    async def store_all(
        self, plan: RoutePlan, origin: DeadLetterOrigin, transit: Transit
    ) -> dict[DestinationKey, int]:
        """Notes the stored copies and the failures in `transit`. Returns the bits of the copies
        that full queues have refused."""
        shares = await self._shares(plan, origin, transit)
        records = {
            index: letter.record.SerializeToString() for index, letter in plan.letters.items()
        }
        # A wide fan-out passes through `window`, which limits the copies in flight.
        extra_bytes = (len(shares) - 1) * sum(map(len, records.values()))
        is_paced = is_wide(len(shares), extra_bytes)
        batches = _Batches(self.exchanges(), plan.exchange, records)

        async def store_together(parts: list[_Part]) -> None:
            """Stores equal shares in their host, and removes the confirmed ones from `shares`."""
            share = shares[parts[0]]
            batch = await batches.of(share)
            chunk_size = self.groups().copies_max(len(batch))
            for first in range(0, len(parts), chunk_size):
                chunk = parts[first : first + chunk_size]
                request = _copies_request(chunk, replace(origin, bits=share.bits), batch)
                fan_out = plan.exchange if is_paced else None
                for index in await self._store_copies(share.host_id, request, fan_out):
                    stored_part = chunk[index]
                    bits = shares.pop(stored_part).bits
                    _note_stored(plan, transit, stored_part.destination, bits)

        async def store_alone(part: _Part) -> int:
            """Returns the letters that the partition has stored."""
            bits = shares[part].bits
            batch = await batches.of(shares[part])
            await self.reserve(len(batch))
            passing = self.window.passing(plan.exchange, part.partition.group_id, len(batch))
            async with passing if is_paced else nullcontext():
                response = await self.store.store(part.partition, replace(origin, bits=bits), batch)
            return int.from_bytes(response.stored_bits, "little")

        await ask_all(_equal_shares(shares), store_together)
        # Shares that a host has not confirmed are sent again, which their origin makes harmless.
        answers = await ask_all(list(shares), store_alone)
        return self._note_answers(plan, shares, answers, transit)

    def _note_answers(
        self,
        plan: RoutePlan,
        shares: Mapping[_Part, _Share],
        answers: Sequence[int | RequestRefused],
        transit: Transit,
    ) -> dict[DestinationKey, int]:
        """Notes the answer to each share, and returns the letters that full queues have refused."""
        refused: dict[DestinationKey, int] = {}
        for part, answer in zip(shares, answers, strict=True):
            key = part.destination
            if isinstance(answer, RequestRefused):
                is_deleted = self.router.is_deleted(part.partition.group_id)
                transit.obstacles[key] = destination_deleted() if is_deleted else answer
                continue
            _note_stored(plan, transit, key, answer)
            if unstored := shares[part].bits & ~answer:
                refused[key] = refused.get(key, 0) | unstored
        return refused

    async def _shares(
        self, plan: RoutePlan, origin: DeadLetterOrigin, transit: Transit
    ) -> dict[_Part, _Share]:
        """Returns what each partition has yet to get."""
        shares = {}
        for key, destination in plan.destinations.items():
            topic = destination.topic
            bits = transit.unanswered(key, destination.bits)
            if topic is None or not bits or key in transit.obstacles:
                continue
            try:
                stored = await self._stored_before_growth(topic, key.addressee, origin, bits)
            except RequestRefused as refused:
                transit.obstacles[key] = refused
                continue
            _note_stored(plan, transit, key, stored)
            host_id = 0 if key.addressee else self._reachable_host(topic)
            bits_by_partition = _split_by_partition(
                topic, plan.letters, bits & ~stored, origin.partition
            )
            for number, partition_bits in bits_by_partition.items():
                target = TargetPartition(
                    topic.group_ids[number], topic.partition_epoch, key.addressee
                )
                forms = tuple(
                    (form, form_bits & partition_bits)
                    for form, form_bits in destination.forms.items()
                )
                shares[_Part(key, target)] = _Share(partition_bits, forms, host_id)
            await pause_if_due()
        return shares

    def _reachable_host(self, topic: Topic) -> int:
        """Returns the topic's shared group, unless the other queues would have to wait for it."""
        host_id = 0 if self.router.catalog.is_mirrored else self.groups().host_of(topic)
        return host_id if host_id and self.router.reaches_leader(host_id) else 0

    async def _store_copies(
        self, host_id: int, request: AppendCopiesRequest, fan_out: str | None
    ) -> list[int]:
        """Returns the indexes of the request's copies that are stored. Raises RequestRefused."""
        count = len(request.numbers)
        size = len(request.batches[0])
        await self.reserve(size)
        stored_bytes = size if self.groups().stores_once(size) else count * size
        async with self.window.passing_copies(fan_out, host_id, lambda: (count, stored_bytes)):
            response = await self.groups().send(host_id, request, Deadline(HOLD_S))
        return sorted(set(range(count)).difference(response.unstored))

    async def _stored_before_growth(
        self, topic: Topic, addressee: str, origin: DeadLetterOrigin, bits: int
    ) -> int:
        """Returns the letters that a topic with added partitions has already.

        An earlier attempt may have sent a letter to another partition than its key selects now. The
        partitions refuse such an attempt if it is still under way.
        """
        if not topic.growths:
            return 0
        partitions_before_growth = len(topic.growths[-1].boundary_offsets)
        group_ids = topic.group_ids[:partitions_before_growth]
        return await self.stored_in(group_ids, addressee, replace(origin, bits=bits))

    async def stored_in(
        self, group_ids: Sequence[int], addressee: str, origin: DeadLetterOrigin
    ) -> int:
        """Returns those of `origin.bits` that any of the partitions has. Raises RequestRefused."""

        async def ask(group_id: int) -> int:
            return await self.store.stored(TargetPartition(group_id, addressee=addressee), origin)

        stored = 0
        for answer in await ask_each(group_ids, ask):
            stored |= answer
        return stored


def _note_stored(plan: RoutePlan, transit: Transit, key: DestinationKey, bits: int) -> None:
    """Notes stored letters, unless their queue is gone. A partition can complete an append long
    after the queue's deletion, for example when it regains its majority."""
    subscription = plan.destinations[key].subscription
    if subscription is None or plan.catalog.subscription_by_id(subscription.subscription_id):
        transit.note_stored(key, bits)
    else:
        transit.obstacles[key] = destination_deleted()


def _split_by_partition(
    topic: Topic, letters: Mapping[int, RoutedLetter], bits: int, source_partition: int
) -> dict[int, int]:
    """Assigns each letter by its key or group. The others stay together, and so in order.

    Only the partition that has a letter ignores its repeat, so all leaders must agree on this.
    """
    if bits and topic.partitions == 1:
        return {0: bits}
    shares: dict[int, int] = {}
    for letter_index in offsets_of(0, bits):
        record = letters[letter_index].record
        partition = source_partition % topic.partitions
        if record.HasField("key"):
            partition = partition_of_key(topic, record.key)
        elif (group := named_group(record)) is not None:
            partition = partition_of_key(topic, group)
        shares[partition] = shares.get(partition, 0) | 1 << letter_index
    return shares


def _equal_shares(shares: dict[_Part, _Share]) -> list[list[_Part]]:
    """Returns the sets of partitions that get the same batch in the same shared group."""
    parts: dict[_Share, list[_Part]] = {}
    for part, share in shares.items():
        if share.host_id:
            parts.setdefault(share, []).append(part)
    return [equal_parts for equal_parts in parts.values() if len(equal_parts) > 1]


def _copies_request(
    parts: Sequence[_Part], origin: DeadLetterOrigin, batch: bytes
) -> AppendCopiesRequest:
    return AppendCopiesRequest(
        batches=[batch],
        numbers=[topic_of_instance(part.partition.group_id) for part in parts],
        batch_places=[0] * len(parts),
        origin=command_pb2.DeadLetterOrigin(
            topic_id=origin.topic_id,
            partition=origin.partition,
            subscription_id=origin.subscription_id,
            number=origin.number,
            bits=bytes_of(origin.bits),
        ),
    )
