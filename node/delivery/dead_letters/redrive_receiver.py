"""Stores redriven records, on the leader of the partition that they go to.

The records are *addressed* to one subscription, so the topic's other subscriptions do not receive
them. The partition remembers the last number that it has stored from each sender. A request that
redriver.py repeats after a lost response or a leader change therefore stores nothing.

A partition without disk space must not merely return an error, because an earlier attempt may have
stored the records, or may still arrive. It logs its refusal, after which no attempt can store them,
and the sender can put them back.
"""

from __future__ import annotations

from cluster import features
from node.base.records.ingest import FEATURES, SCHEDULED, ingest_steps
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.delivery.dead_letters.letters import (
    LIMITS,
    RETURN_PREFIX,
    store_once,
)
from node.log.dependencies import depend_on_sender
from node.partition.commands import (
    ADDRESSED,
    DeadLetterOrigin,
    RefuseTransfer,
)
from node.store.metadata.former_queues import is_remnant
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import command_pb2
from node.v1 import consume_pb2 as pb

_NO_DISK_SPACE = "the destination has no disk space for them; run `quorumq cluster health`"


class RedriveReceiver:
    """`backlog` and `store` are operations for `PartitionRouter.ask`."""

    def __init__(self, router: PartitionRouter, disk: DiskRoom) -> None:
        self._router = router
        self._disk = disk
        self.backlog = router.offer("redrive.backlog", self._backlog_here)
        self.store = router.offer("redrive.return", self._store_here, changes=True)

    async def _backlog_here(
        self, local: LocalReplica, request: pb.RedriveBacklogRequest
    ) -> pb.RedriveBacklog:
        """Returns how much a queue holds, which limits what a redrive may add to it."""
        await local.group.read_index()
        machine = local.store.machine
        queue = machine.queues.get(request.subscription_id)
        records = 0 if queue is None else queue.backlog_records(machine.stable_offset)
        if queue is None or not records:
            return pb.RedriveBacklog()
        # Settled records may lie among the backlog, so it gets its share of the stored size.
        first = queue.done_below
        stored = max(1, machine.count_records(first, machine.stable_offset))
        share_bytes = local.store.stored_bytes(first) * records // stored
        return pb.RedriveBacklog(records=records, stored_bytes=share_bytes)

    async def _store_here(
        self, local: LocalReplica, request: pb.DeadLettersRequest
    ) -> pb.DeadLettersResponse:
        subscription_id = request.subscription_id
        catalog = self._router.catalog
        if catalog.is_deleted(subscription_id) or is_remnant(
            catalog.subscription_by_id(subscription_id)
        ):
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"{subscription_id} was deleted")
        if local.store.machine.queues.get(subscription_id) is None:
            raise RequestRefused("NO_LEADER", f"{subscription_id} has not begun here yet")
        await depend_on_sender(self._router.catalog, local, request)
        append, _ = await in_turns(ingest_steps(request.batch, LIMITS, has_producer=False))
        columns = command_pb2.Columns.FromString(append.columns)
        kept = command_pb2.Columns(subscription_id=subscription_id, priorities=columns.priorities)
        if request.keeps_times:
            kept.deliver_at_ms.extend(columns.deliver_at_ms)
            kept.expires_at_ms.extend(columns.expires_at_ms)
        else:  # Dead letters are delivered at once, whatever their former delay or time to live.
            append.features &= ~SCHEDULED
        kept.redrive_notes = request.redrive_notes
        append.columns = kept.SerializeToString()
        append.features |= ADDRESSED
        if kept.priorities:
            append.features |= FEATURES["priority"]
        append.origin = origin = DeadLetterOrigin(
            RETURN_PREFIX + request.topic_id,  # a topic may be its own dead-letter topic
            request.partition,
            subscription_id,
            request.first_number,
        )
        append.partition_epoch = request.partition_epoch
        try:
            await store_once(self._router, local, append, self._disk)
        except RequestRefused as refused:
            if refused.reason != "DISK_FULL" or not await self._refuse(local, origin):
                raise
        if local.store.machine.origins.is_refused(origin):
            raise RequestRefused("DISK_FULL", _NO_DISK_SPACE, retriable=False)
        return pb.DeadLettersResponse(index=local.group.applied_index)

    async def _refuse(self, local: LocalReplica, origin: DeadLetterOrigin) -> bool:
        """Logs the refusal of a transfer. Returns False if the machine version cannot do that."""
        await self._router.offer_machine_version(local, features.REFUSED_TRANSFERS)
        if local.store.machine.machine_version < features.REFUSED_TRANSFERS:
            return False
        refusal = RefuseTransfer(
            local.store.stamp(),
            origin.topic_id,
            origin.partition,
            origin.subscription_id,
            origin.number,
        )
        await propose(local, refusal)
        return True
