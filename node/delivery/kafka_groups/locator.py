"""Finds the group coordinator from any node."""

from __future__ import annotations

from google.protobuf.empty_pb2 import Empty

from cluster import features
from cluster.api import Cluster, PeerError, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.background.timing import QUICK_RETRY_S, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.delivery.kafka_groups.term import STEP_S
from node.store.metadata.partition_router import PartitionRouter
from node.v1.groups_pb2 import RemoveGroupMember

REMOVE_MEMBER = peer_method("group.remove_member", RemoveGroupMember, Empty)

_FIND_S = 1.0


class CoordinatorLocator:
    """Names the controller's leader, which coordinates all groups."""

    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._calls = cluster.calls
        self._router = router

    @property
    def is_enabled(self) -> bool:
        return self._router.catalog.counters.machine_version >= features.GROUPS

    @property
    def known_node(self) -> int:
        """Returns the coordinator's node id, or 0 during an election."""
        leadership = self._router.leadership(CONTROLLER_GROUP_ID)
        return 0 if leadership is None else leadership[0]

    async def find(self) -> int:
        """Returns the coordinator's node id. It waits for an election, which is usually shorter
        than a client's pause before it asks again."""

        def is_reachable() -> bool:
            return self.is_enabled and self._router.reaches_leader(CONTROLLER_GROUP_ID)

        if not await poll_until(is_reachable, QUICK_RETRY_S, Deadline(_FIND_S)):
            why = "has no leader" if self.is_enabled else "has nodes of an older version"
            raise GroupRefused(GroupError.COORDINATOR_NOT_AVAILABLE, f"the cluster {why}")
        return self.known_node

    async def remove_member(self, key: str, member_id: str) -> None:
        """Removes a member, which may join again. Raises RequestRefused OUTCOME_UNKNOWN."""
        request = RemoveGroupMember(key=key, member_id=member_id)
        try:
            if (node_id := await self.find()) == self._router.node_id:
                await self._calls.answer(REMOVE_MEMBER.name, request.SerializeToString())
            else:
                await self._calls.ask(node_id, REMOVE_MEMBER, request, timeout_s=STEP_S)
        except (GroupRefused, PeerError) as error:
            text = f"the group's coordinator did not answer: {error}"
            raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from error
