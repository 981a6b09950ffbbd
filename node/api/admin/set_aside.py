"""Lists the directories in which nodes have set aside damaged data, and deletes them on request."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator

from cluster.api import Cluster, PeerError, peer_method
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.store.storage.disk_watch import DiskRoom
from quorumq.v1 import admin_pb2 as pb

logger = logging.getLogger(__name__)

_DELETE = peer_method("admin.delete_set_aside", pb.SetAsideDirectory, pb.SetAsideDirectory)
_FINDINGS_MAX = 20


class AdminSetAside:
    """`seen` returns the cluster as the controller's leader sees it."""

    def __init__(
        self,
        cluster: Cluster,
        disk: DiskRoom,
        *,
        seen: Callable[[Deadline], Awaitable[pb.GetClusterResponse]],
    ) -> None:
        self._cluster = cluster
        self._disk = disk
        self._seen = seen
        cluster.calls.serve(_DELETE, self._delete_here)

    def local(self) -> Iterator[pb.SetAsideDirectory]:
        for aside in self._disk.set_aside:
            findings = aside.findings or []
            if (more := len(findings) - _FINDINGS_MAX) > 0:
                findings = [*findings[:_FINDINGS_MAX], f"and {more:,} more in salvage.txt"]
            yield pb.SetAsideDirectory(
                path=str(aside.path),
                member_id=self._cluster.node_id,
                size_bytes=aside.size_bytes,
                reason=aside.reason,
                is_salvaged=aside.findings is not None,
                findings=findings,
            )

    async def delete_set_aside(
        self, request: pb.DeleteSetAsideRequest, call: Call
    ) -> pb.DeleteSetAsideResponse:
        deadline = Deadline.of(call)
        cluster = await self._seen(deadline)
        node = next((one for one in cluster.nodes if one.node_id == request.node_id), None)
        if node is None:
            raise RequestRefused("NODE_NOT_FOUND", f"the cluster has no node {request.node_id}")
        if why := _why_needed(cluster, node):
            text = f"the data that node {node.node_id} has set aside may still be needed: {why}"
            raise RequestRefused("OPERATION_CONFLICT", text)
        try:
            for aside in node.set_aside:
                await self._cluster.calls.ask_member(
                    aside.member_id, _DELETE, aside, deadline.left_s()
                )
                aside.ClearField("findings")
        except PeerError as error:
            text = f"node {node.node_id} has not finished the deletion: {error}"
            raise RequestRefused("OPERATION_CONFLICT", text) from error
        return pb.DeleteSetAsideResponse(deleted=node.set_aside)

    async def _delete_here(self, wanted: pb.SetAsideDirectory) -> pb.SetAsideDirectory:
        """Raises PeerError."""
        for aside in list(self._disk.set_aside):
            if str(aside.path) == wanted.path:
                try:
                    await self._disk.set_aside.delete(aside.path)
                except OSError as error:
                    raise PeerError("FAILED", str(error)) from error
                logger.warning("%s was deleted on request", aside.path)
        return wanted


def may_see(call: Call, finding: str) -> bool:
    """A finding about a partition begins with the full name of its topic."""
    subject = finding.partition(" ")[0]
    return "/" not in subject or call.may_list(subject)


def _why_needed(cluster: pb.GetClusterResponse, node: pb.NodeInfo) -> str:
    """A group with a leader has every committed entry, so no older copy can add to it."""
    if not cluster.HasField("controller"):
        return "the controller has no leader"
    if count := cluster.counts.leaderless_partitions:
        return f"{count:,} partitions have no leader"
    if not node.has_current_catalog:
        return "it has not rejoined the cluster"
    return ""
