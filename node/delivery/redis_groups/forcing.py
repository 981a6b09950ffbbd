"""Keeps the option FORCE from adding records that the group's subscription would not deliver."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from node.base.records.batches import records_of
from node.delivery.queue.coverage import PacedFilter, precedes_start
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.log.redis_streams import index
from node.partition.redis_groups.ids import columns_of, ids_of
from node.store.metadata.topics.model import Subscription
from node.store.replica.fetching import Fetcher
from node.v1 import pending_pb2 as pb

_IDS_PER_TURN = 50


async def drop_uncovered(leader: QueueLeader, row: Subscription, request: pb.StepRequest) -> None:
    """Removes the ids that are neither pending nor covered, as if the stream did not have them.

    An id that the stream lacks goes too, because it could be added before the step is applied.
    """
    queue, store, filters = leader.queue, leader.reader.store, PacedFilter(leader.settings())
    if filters.is_empty and not request.is_confined:
        return
    asked = list(ids_of(request.step.entries))
    covered, batch = set[int](), -1
    bodies: Sequence[bytes] = ()
    ids, fetcher = sorted(set(asked)), Fetcher()
    for entry_id, offset in zip(ids, await index.offsets_of_ids(store, ids), strict=True):
        if queue.group is None or queue.group.pending.get(entry_id) is None:
            if (stored := await fetcher.read(store.find, offset)) is None:
                continue
            # A seek can make older records due again.
            is_passed = request.is_confined and queue.settled.holds_all(offset, 1)
            if is_passed and precedes_start(row, queue, stored, offset):
                continue
            if not filters.is_empty:
                if batch != stored.base_offset:
                    batch = stored.base_offset
                    bodies = records_of(await fetcher.read(store.batch, stored))
                    await asyncio.sleep(0)
                if await filters.excludes(bodies[offset - batch]):
                    continue
        covered.add(entry_id)
        if not len(covered) % _IDS_PER_TURN:
            await asyncio.sleep(0)
    request.step.entries.CopyFrom(columns_of([one for one in asked if one in covered]))
