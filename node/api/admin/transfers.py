"""Implements SetTransferLimit, and the part of GetCluster that shows transfers.

A transfer is a *catch-up*, which sends a partition's data to a replica that lacks it, or an upload
to the remote store. Each worker makes its `own_report`, `add_up_workers` merges those of a node,
and `complete` adds the totals of the cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nlargest

from cluster.api import Cluster, TransferKind, TransferProgress
from cluster.controller.model import CatalogGroup, OperationKind
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request
from node.base.work.pace import paced
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import ALL_NODES, NODE_KIND
from node.v1.objects_pb2 import NodeDefinition
from quorumq.v1 import admin_pb2 as pb

# Below this, the sender of a catch-up could take its receiver for dead.
TRANSFER_BYTES_PER_S_MIN = 64 << 10
TRANSFERS_SHOWN_MAX = 20
_BYTES_PER_S_MAX = 1 << 50
_REMAINING_MS_MAX = 1 << 53  # A JSON number is exact up to here.
_KINDS = {
    TransferKind.CATCH_UP: pb.TRANSFER_KIND_CATCH_UP,
    TransferKind.UPLOAD: pb.TRANSFER_KIND_UPLOAD,
}


class AdminTransfers:
    """Stores the limit in the catalog, and keeps this node's limit equal to it."""

    def __init__(self, cluster: Cluster, access: CatalogAccess) -> None:
        self._cluster = cluster
        self._catalog = access.catalog
        self._objects = CatalogObjects(access, cluster.platform.random)
        cluster.on_change(lambda _changes: self._apply_limit())
        self._apply_limit()

    async def set_transfer_limit(
        self, request: pb.SetTransferLimitRequest, call: Call
    ) -> pb.SetTransferLimitResponse:
        deadline = Deadline.of(call)
        limit = request.bytes_per_s if request.HasField("bytes_per_s") else None
        if limit and not TRANSFER_BYTES_PER_S_MIN <= limit <= _BYTES_PER_S_MAX:
            raise bad_request("bytes_per_s", f"{limit} is neither 0 nor within 64 KiB to 1 PiB")
        value = NodeDefinition(transfer_bytes_per_s=limit).SerializeToString()

        def put(request_id: int) -> PutObject:
            row = self._catalog.object_by_name(NODE_KIND, ALL_NODES)
            return PutObject.over(row, NODE_KIND, ALL_NODES, value, request_id)

        await self._objects.write(put, deadline)
        return pb.SetTransferLimitResponse()

    def _stored_limit(self) -> int | None:
        if (row := self._catalog.object_by_name(NODE_KIND, ALL_NODES)) is None:
            return None
        stored = NodeDefinition.FromString(row.value)
        return stored.transfer_bytes_per_s if stored.HasField("transfer_bytes_per_s") else None

    def _apply_limit(self) -> None:
        """Gives this worker an equal part of the node's limit."""
        catalog = self._catalog
        cluster = self._cluster
        limit = self._stored_limit()
        if limit is None:
            limit = cluster.host.options.transfer_bytes_per_s
        if limit:
            workers = len(catalog.workers_of(catalog.machine_of(cluster.node_id))) or 1
            cluster.host.transfers.set_limit(max(limit, TRANSFER_BYTES_PER_S_MIN) // workers)
        else:
            cluster.host.transfers.set_limit(0)

    async def own_report(self) -> pb.NodeTransfers:
        transfers = self._cluster.host.transfers
        report = pb.NodeTransfers(
            limit_bytes_per_s=transfers.limit_bytes_per_s,
            catch_ups=_message(transfers.progress(TransferKind.CATCH_UP)),
            uploads=_message(transfers.progress(TransferKind.UPLOAD)),
            awaiting_space=_awaiting_space(transfers.awaiting_space()),
        )
        fastest = nlargest(
            TRANSFERS_SHOWN_MAX,
            transfers.running(),
            key=lambda transfer: transfer.progress().bytes_per_s,
        )
        for transfer in fastest:
            group = self._catalog.group(transfer.group_id)
            topic = self._catalog.topic(group.owner) if group else None
            report.running.add(
                kind=_KINDS[transfer.kind],
                topic=topic.name if topic else "",
                partition=group.partition if group else 0,
                progress=_message(transfer.progress()),
                is_urgent=transfer.is_urgent,
            )
        pending = await self._pending_moves() if self._catalog.running_operations() else None
        if pending:
            report.pending_moves.CopyFrom(pending)
        return report

    async def _pending_moves(self) -> pb.TransferProgress | None:
        """Estimates the replica moves that have not begun, for the partitions led here.

        The controller begins only a few moves at a time. Which replicas an added node will get is
        not decided yet, so every partition counts with the same probability.
        """
        catalog = self._catalog
        moves_to_new_nodes = sum(
            operation.steps_total - operation.steps_done
            for operation in catalog.running_operations()
            if operation.kind == OperationKind.ADD_NODE
        )
        moves_not_begun = max(0, moves_to_new_nodes - len(catalog.unsettled_groups()))
        move_probability = moves_not_begun / max(1, catalog.partition_count)
        expected_moves = 0.0
        expected_bytes = 0.0
        async for group in paced(self._cluster.groups()):
            row = catalog.group(group.group_id) if group.is_leader else None
            if row is not None and (topic := catalog.topic(row.owner)) is not None:
                missing_replicas = topic.replication_factor - self._staying(row)
                moves = max(move_probability, missing_replicas)
                expected_moves += moves
                expected_bytes += moves * (group.log.log_bytes + group.snapshots.usage.live_bytes())
        if not round(expected_moves):
            return None
        return pb.TransferProgress(
            total_bytes=round(expected_bytes), waiting_partitions=round(expected_moves)
        )

    def _staying(self, row: CatalogGroup) -> int:
        """Counts the group's replicas whose nodes may keep them."""
        members = map(self._catalog.member, row.desired_nodes())
        return sum(member is not None and member.takes_replicas for member in members)

    def complete(self, response: pb.GetClusterResponse, call: Call) -> None:
        """Adds what concerns the whole cluster, and removes what the caller may not see."""
        if (limit := self._stored_limit()) is not None:
            response.transfer_bytes_per_s = limit
        reports = [node.transfers for node in response.nodes if node.HasField("transfers")]
        if parts := _parts(reports, "catch_ups") + _parts(reports, "pending_moves"):
            response.catch_ups.CopyFrom(_sum(parts))
        for report in reports:
            for index in reversed(range(len(report.running))):
                if not call.may_list(report.running[index].topic or None):
                    del report.running[index]


def add_up_workers(node: pb.NodeInfo, workers: Sequence[pb.NodeInfo]) -> None:
    reports = [one.transfers for one in workers if one.HasField("transfers")]
    if not reports:
        return
    total = pb.NodeTransfers(
        limit_bytes_per_s=sum(report.limit_bytes_per_s for report in reports),
        running=[one for report in reports for one in report.running],
    )
    for name in ("catch_ups", "uploads", "pending_moves", "awaiting_space"):
        if parts := _parts(reports, name):
            getattr(total, name).CopyFrom(_sum(parts))
    node.transfers.CopyFrom(total)


def _awaiting_space(left_bytes: Sequence[int]) -> pb.TransferProgress | None:
    if not left_bytes:
        return None
    return pb.TransferProgress(total_bytes=sum(left_bytes), waiting_partitions=len(left_bytes))


def _parts(reports: Sequence[pb.NodeTransfers], name: str) -> list[pb.TransferProgress]:
    """Returns the field `name` of each report in which it is set."""
    return [value for one in reports for field, value in one.ListFields() if field.name == name]


def _sum(parts: Sequence[pb.TransferProgress]) -> pb.TransferProgress:
    """Adds up concurrent transfers. The remaining time is that of all bytes at the combined rate,
    but at least that of the slowest part."""
    total = pb.TransferProgress(
        done_bytes=sum(one.done_bytes for one in parts),
        total_bytes=sum(one.total_bytes for one in parts),
        bytes_per_s=sum(one.bytes_per_s for one in parts),
        running_partitions=sum(one.running_partitions for one in parts),
        waiting_partitions=sum(one.waiting_partitions for one in parts),
    )
    timed = [one for one in parts if one.remaining_ms]
    bytes_per_ms = sum((one.total_bytes - one.done_bytes) / one.remaining_ms for one in timed)
    if bytes_per_ms:
        together_ms = round((total.total_bytes - total.done_bytes) / bytes_per_ms)
        total.remaining_ms = max(together_ms, *(one.remaining_ms for one in timed))
    return total


def _message(progress: TransferProgress | None) -> pb.TransferProgress | None:
    if progress is None:
        return None
    remaining_s = progress.remaining_s
    return pb.TransferProgress(
        done_bytes=progress.done_bytes,
        total_bytes=progress.total_bytes,
        bytes_per_s=round(progress.bytes_per_s),
        remaining_ms=None
        if remaining_s is None
        else min(round(remaining_s * 1000), _REMAINING_MS_MAX),
        running_partitions=progress.running,
        waiting_partitions=progress.waiting,
    )
