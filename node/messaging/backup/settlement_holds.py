"""Passes a backup's hold on settlements to all nodes."""

from cluster.api import Cluster, PeerError, peer_method
from node.base.rpc.call import Call
from node.base.rpc.errors import bad_request, check_within, not_enabled
from node.base.rpc.fan_out import ask_each
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import backup_pb2 as pb

_HOLD = peer_method(
    "backup.hold_settlements", pb.HoldSettlementsRequest, pb.HoldSettlementsResponse
)
_DURATION_MS_MAX = 30_000
_ASK_TIMEOUT_S = 1.0


class ClusterSettlementHolds:
    """Skips the nodes that do not answer. A backup notices if one of them leads a partition."""

    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._calls = cluster.calls
        self._router = router
        cluster.calls.serve(_HOLD, self._hold_here)

    async def hold_settlements(
        self, request: pb.HoldSettlementsRequest, _call: Call
    ) -> pb.HoldSettlementsResponse:
        """Raises RequestRefused FEATURE_NOT_ENABLED if a node runs release 0.9.0."""
        if not request.holder:
            raise bad_request("holder", "is required")
        check_within("duration_ms", request.duration_ms, 0, _DURATION_MS_MAX)
        response = pb.HoldSettlementsResponse()

        async def ask(node_id: int) -> None:
            try:
                answer = await self._calls.ask_member(node_id, _HOLD, request, _ASK_TIMEOUT_S)
                response.MergeFrom(answer)
            except PeerError as error:
                if error.code == "UNIMPLEMENTED":
                    raise not_enabled("holding settlements") from error

        members = (member.node_id for member in self._router.catalog.members())
        await ask_each(list(filter(self._router.reaches, members)), ask)
        return response

    async def _hold_here(self, request: pb.HoldSettlementsRequest) -> pb.HoldSettlementsResponse:
        holds = self._router.settlement_holds
        if not request.duration_ms:
            holds.release(request.holder)
            return pb.HoldSettlementsResponse()
        token = holds.hold(request.holder, request.duration_ms / 1000, self._router.replicas())
        return pb.HoldSettlementsResponse(tokens=[token])
