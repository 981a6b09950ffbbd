"""Records of a queue subscription in one partition, as operations that run where it is led."""

from __future__ import annotations

from node.api.admin.browsing import browse
from node.delivery.queue.coverage import PacedFilter
from node.delivery.queue.leader.leader_link import FindQueue
from node.partition.commands import CancelRecords, RecordsCancelled
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2 as pb


class RecordViews:
    """One per node. Requests name the subscription by `subscription`, which holds its id."""

    def __init__(self, router: PartitionRouter, find: FindQueue) -> None:
        self._find = find
        self.cancel = router.offer(
            "queue.cancel",
            self._cancel,
            changes=True,
        )
        self.browse = router.offer("queue.browse", self._browse)

    async def _browse(
        self, local: LocalReplica, request: pb.BrowseRecordsRequest
    ) -> pb.BrowseRecordsResponse:
        """At most `page_size` from the offset `page_token` on; `next_page_token` is where to go
        on."""
        await local.group.read_index()
        leader = self._find(local.group_id, request.subscription)[1]
        return await browse(local, leader.queue, PacedFilter(leader.settings()), request)

    async def _cancel(
        self, local: LocalReplica, request: pb.CancelRecordsRequest
    ) -> pb.CancelRecordsResponse:
        """A result for each of `records`, and for each of `dedup_ids` that is known here."""
        leader, machine = self._find(local.group_id, request.subscription)[1], local.store.machine
        response = pb.CancelRecordsResponse(
            results=[
                pb.CancelResult(partition=local.partition, offset=record.offset)
                for record in request.records
            ]
        )
        now_ms = local.store.stamp().log_time_ms
        for dedup_id in request.dedup_ids:
            known = machine.dedup.find(dedup_id.encode(), machine.settings, now_ms)
            if known is not None:
                response.results.add(
                    partition=local.partition, offset=known.base_offset, dedup_id=dedup_id
                )
        offsets = tuple(sorted({result.offset for result in response.results}))
        if offsets:
            command = CancelRecords(local.store.stamp(), request.subscription, offsets)
            reply = await propose(local, command)
            assert isinstance(reply, RecordsCancelled), f"{reply}"
            leader.changed()
            outcomes = dict(zip(offsets, reply.outcomes, strict=True))
            for result in response.results:
                result.outcome = outcomes[result.offset]  # type: ignore[assignment]
        return response
