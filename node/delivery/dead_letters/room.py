"""Limits a redrive to what fits a queue that discards its oldest messages when it is full.

The room is checked before the dead letters depart. Once they have, the destination could not refuse
them, because an earlier attempt may have stored them.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass

from cluster import features
from node.base.rpc.call import Deadline
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import Subscription
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as pb


@dataclass(slots=True)
class Room:
    """Counts what one partition of a queue can still take."""

    records: int = sys.maxsize
    size_bytes: int = sys.maxsize

    def take(self, size_bytes: int) -> bool:
        """Returns whether a record fits. No smaller one may overtake one that does not."""
        self.records -= 1
        self.size_bytes -= size_bytes
        return self.records >= 0 and self.size_bytes >= 0


class RoomProbe:
    """Asks the leader of a destination for its backlog."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._backlog = router.offer("redrive.backlog", self._backlog_here)

    async def room_in(self, row: Subscription, group_id: int, deadline: Deadline) -> Room:
        """Raises RequestRefused if the partition's leader does not answer."""
        catalog = self._router.catalog
        settings = settings_with_policies(catalog, row)
        rules = settings.rules
        room = Room()
        if rules is None or not rules.drops_head or settings.keeps_dead_letters:
            return room
        if catalog.counters.machine_version < features.REDRIVE_ROOM:
            return room
        request = pb.RedriveBacklogRequest(subscription_id=row.subscription_id)
        backlog = await self._router.ask(group_id, self._backlog, request, deadline)
        if rules.length_max is not None:
            room.records = rules.length_max - backlog.records
        if rules.length_bytes_max is not None:
            room.size_bytes = rules.length_bytes_max - backlog.stored_bytes
        return room

    async def _backlog_here(
        self, local: LocalReplica, request: pb.RedriveBacklogRequest
    ) -> pb.RedriveBacklog:
        await local.group.read_index()
        machine = local.store.machine
        queue = machine.queues.get(request.subscription_id)
        if queue is None or not (records := queue.backlog_records(machine.stable_offset)):
            return pb.RedriveBacklog()
        # Settled records may lie among the backlog, so it gets its share of the stored size.
        first = queue.done_below
        stored = max(1, machine.count_records(first, machine.stable_offset))
        share_bytes = local.store.stored_bytes(first) * records // stored
        return pb.RedriveBacklog(records=records, stored_bytes=share_bytes)
