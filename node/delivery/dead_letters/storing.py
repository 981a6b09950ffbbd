"""Stores a batch of dead letters in one partition, each of them once.

The batch's origin names the source queue and numbers the letters, by which the partition recognizes
a repeat. Letters for a dead-letter topic have consecutive numbers. For letters that an exchange has
routed, bit n of `origin.bits` stands for `origin.number` + n.

A standby cluster that mirrors this one must copy the steps of a move in order. Each of the two
partitions therefore records a dependency on the other's log index.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace

from node.base.records.batches import batch_of, records_of
from node.base.records.ingest import SCHEDULED, ingest_steps
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.delivery.dead_letters.letters import LIMITS, store_once
from node.log.dependencies import depend_on, depend_on_sender
from node.log.produce.overflow import AppendGate, overflow_of
from node.partition.commands import ADDRESSED, Append, DeadLetterOrigin
from node.partition.offset_bits import bytes_of, lowest, offsets_of
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import command_pb2
from node.v1 import consume_pb2 as pb

_ASK_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class TargetPartition:
    """Names a partition that receives dead letters. With an `addressee`, only that subscription
    does. A partition refuses a batch that an older `partition_epoch` has chosen, unless it is 0."""

    group_id: int
    partition_epoch: int = 0
    addressee: str = ""


class LetterStore:
    """Sends dead letters to the leader of a partition, and serves such calls on this node."""

    def __init__(self, router: PartitionRouter, disk: DiskRoom, gate: AppendGate) -> None:
        self._gate = gate
        self._router = router
        self._disk = disk
        self._operation = router.offer(
            "queue.dead_letters",
            self._store_here,
            changes=True,
        )

    async def store(
        self, target: TargetPartition, origin: DeadLetterOrigin, batch: bytes
    ) -> pb.DeadLettersResponse:
        """Sends the batch to the leader. Raises RequestRefused if the call should be repeated."""
        request = pb.DeadLettersRequest(
            topic_id=origin.topic_id,
            partition=origin.partition,
            subscription_id=origin.subscription_id,
            first_number=origin.number,
            batch=batch,
            bits=bytes_of(origin.bits),
            partition_epoch=target.partition_epoch,
            addressee=target.addressee,
        )
        router = self._router
        if (sender := self._mirrored_sender(origin)) is not None:
            request.sender_group_id = sender.group_id
            request.sender_index = sender.group.applied_index
        response = await router.ask(
            target.group_id, self._operation, request, Deadline(_ASK_TIMEOUT_S)
        )
        # The sender is looked up again, since it may have lost its leadership during the call.
        if (sender := self._mirrored_sender(origin)) is not None:
            await depend_on(router.catalog, sender, target.group_id, response.index)
        return response

    def _mirrored_sender(self, origin: DeadLetterOrigin) -> LocalReplica | None:
        """Returns the partition that the letters leave, if a standby may follow it."""
        router = self._router
        catalog = self._router.catalog
        subscription = (
            catalog.subscription_by_id(origin.subscription_id) if catalog.is_mirrored else None
        )
        topic = None if subscription is None else catalog.topic(subscription.topic)
        if topic is None:
            return None
        if (sender := router.led_here(router.group_id(topic, origin.partition))) is None:
            raise RequestRefused("NO_LEADER", "leadership was lost meanwhile")
        return sender

    async def stored(self, target: TargetPartition, origin: DeadLetterOrigin) -> int:
        """Returns those of `origin.bits` that the partition has. Raises RequestRefused."""
        response = await self.store(target, origin, b"")  # An empty batch only asks.
        return int.from_bytes(response.stored_bits, "little")

    async def _store_here(
        self, local: LocalReplica, request: pb.DeadLettersRequest
    ) -> pb.DeadLettersResponse:
        origin = _origin_of(request)
        is_routed = origin.bits != 0
        await depend_on_sender(self._router.catalog, local, request)
        if not is_routed:
            # A dead-letter topic delivers at once and in order, whatever the records ask for.
            append, _ = await in_turns(ingest_steps(request.batch, LIMITS, has_producer=False))
            append.features = append.features & ~SCHEDULED
            append.columns = b""
            append.origin = origin
            return await store_once(self._router, local, append, self._disk)
        refused = 0
        if request.batch:
            refused = await self._enqueue(local, origin, request)
        else:
            await local.group.read_index()
        stored = bytes_of(local.store.machine.origins.stored(origin))
        return pb.DeadLettersResponse(
            stored_bits=stored, refused_records=refused, index=local.group.applied_index
        )

    async def _enqueue(
        self, local: LocalReplica, origin: DeadLetterOrigin, request: pb.DeadLettersRequest
    ) -> int:
        """Stores the routed letters that are new and fit. Returns how many did not fit.

        A queue with a length limit refuses a batch as a whole. Its `overflow` says how many of the
        first letters would fit, or else how many it rejects. The loop offers the former alone, or
        skips the latter, and then continues with all that remain.
        """
        refused = 0
        offer_max = origin.bits.bit_count()
        while True:
            remaining = origin.bits & ~refused & ~local.store.machine.origins.stored(origin)
            if not remaining:
                break
            offered = lowest(remaining, min(offer_max, remaining.bit_count()))
            append = await _append_command(request, origin, offered)
            offer_max = remaining.bit_count()
            try:
                await store_once(self._router, local, append, self._disk, self._gate)
            except RequestRefused as refusal:
                if (overflow := overflow_of(refusal.error)) is None:
                    raise
                if overflow.fitting:
                    offer_max = overflow.fitting
                else:
                    refused |= lowest(remaining, overflow.refused)
                await asyncio.sleep(0)
        return refused.bit_count()


def _origin_of(request: pb.DeadLettersRequest) -> DeadLetterOrigin:
    """Each addressee gets its own copy of a letter. It is part of the source's name, so that the
    partition does not take one copy for a repeat of another."""
    source = f"{request.topic_id} for {request.addressee}".removesuffix(" for ")
    bits = int.from_bytes(request.bits, "little")
    return DeadLetterOrigin(
        source, request.partition, request.subscription_id, request.first_number, bits
    )


async def _append_command(
    request: pb.DeadLettersRequest, origin: DeadLetterOrigin, bits: int
) -> Append:
    """Returns the command that stores some of the request's routed letters."""
    batch = request.batch
    if bits != origin.bits:
        records: Sequence[bytes] = records_of(batch)
        by_index = dict(zip(offsets_of(0, origin.bits), records, strict=True))
        batch = batch_of([by_index[letter_index] for letter_index in offsets_of(0, bits)])
    append, _ = await in_turns(ingest_steps(batch, LIMITS, has_producer=False))
    append.origin = replace(origin, bits=bits)
    append.partition_epoch = request.partition_epoch
    if request.addressee:
        append.features |= ADDRESSED
        append.columns += command_pb2.Columns(subscription_id=request.addressee).SerializeToString()
    return append
