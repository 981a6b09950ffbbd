"""Reports the listeners of nodes and the placement of partitions, from this node's local view."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from cluster.api import Cluster
from cluster.controller.model import CONTROLLER_GROUP_ID, MemberState
from node.base.rpc.call import Call, Deadline
from node.store.metadata.catalog_access import CatalogAccess, shown
from node.store.metadata.objects.endpoints import endpoints_for_clients
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic

_POLL_S = 0.02


class NodeListener(NamedTuple):
    """Gives a node's advertised address for a protocol, which is empty if it does not serve it."""

    node_id: int
    endpoint: str
    zone: str
    is_reachable: bool


class PartitionMove(NamedTuple):
    """Lists the nodes that hold a partition now, and those that are to hold it."""

    present: tuple[int, ...]
    desired: tuple[int, ...]


class PartitionReplicas(NamedTuple):
    """Lists the nodes of a partition. `leader` is 0 unless a reachable node is known to lead.

    `replicas` begins with the preferred leader. During a move, it has the old and the new nodes,
    and `live_voters` lacks those that are still catching up.
    """

    leader: int
    replicas: tuple[int, ...]
    live_replicas: tuple[int, ...]
    live_voters: tuple[int, ...]


class Topology:
    """Serves protocols whose clients choose the node for each partition themselves."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, access: CatalogAccess) -> None:
        self._cluster = cluster
        self._router = router
        self._access = access
        self._catalog = access.catalog
        self.catch_up = access.fresh

    @property
    def cluster_id(self) -> str:
        return shown(self._catalog.cluster_id)

    @property
    def controller(self) -> int:
        """Returns the node that leads the catalog, or 0."""
        return self._leader(CONTROLLER_GROUP_ID)

    async def await_current(self, call: Call) -> None:
        """Waits until changes made through other nodes are known. Raises NO_LEADER."""
        await self._access.current(Deadline.of(call))

    def listeners(self, protocol: str) -> list[NodeListener]:
        """Describes every member of the cluster."""
        return [
            NodeListener(
                member.node_id,
                endpoints_for_clients(self._cluster, self._catalog, member).get(protocol, ""),
                member.zone,
                self._router.reaches(member.node_id),
            )
            for member in self._catalog.members()
        ]

    def active_nodes(self) -> list[int]:
        """Returns the nodes that may receive replicas, each once however many workers it has."""
        return [m.node_id for m in self._catalog.machines() if m.state == MemberState.ACTIVE]

    def takes_replicas(self, member_id: int) -> bool:
        member = self._catalog.member(member_id)
        return member is not None and member.takes_replicas

    def partition_replicas(self, topic: Topic) -> list[PartitionReplicas]:
        """Returns the leader and replicas of each partition, in order."""
        members = (member.node_id for member in self._catalog.members())
        live = frozenset(filter(self._router.reaches, members))
        return [self._replicas_of(group_id, live) for group_id in topic.group_ids]

    def _replicas_of(self, group_id: int, live: frozenset[int]) -> PartitionReplicas:
        group = self._catalog.host_group(group_id)  # for a shared topic, its shared group
        desired = () if group is None else group.desired_nodes()
        leader, _term = self._router.leadership(group_id) or (0, 0)
        if leader not in live:
            leader = 0
        voters = desired
        if group is not None and not group.is_settled():
            voters = tuple(map(group.node_of, group.observed.voters))
        if leader and leader not in voters:
            voters += (leader,)  # The catalog lags behind a move.
        if voters is desired:  # Neither branch above has found a move.
            live_replicas = tuple(node for node in desired if node in live)
            return PartitionReplicas(leader, desired, live_replicas, live_replicas)
        replicas = tuple(dict.fromkeys(desired + voters))
        live_replicas = tuple(node for node in replicas if node in live)
        live_voters = tuple(node for node in live_replicas if node in voters)
        return PartitionReplicas(leader, replicas, live_replicas, live_voters)

    def moves(self, topic: Topic) -> dict[int, PartitionMove]:
        """Returns the partitions whose replicas are being moved."""
        moves = {}
        for partition, group_id in enumerate(topic.group_ids):
            if (group := self._catalog.host_group(group_id)) is not None:
                present = tuple(map(group.node_of, group.observed.voters or group.founding))
                desired = group.desired_nodes()
                if sorted(present) != sorted(desired):
                    moves[partition] = PartitionMove(present, desired)
        return moves

    async def await_leaders(self, topic: Topic, deadline: Deadline) -> None:
        """Returns when every partition has a reachable leader, or at the deadline."""
        for group_id in topic.group_ids:
            # No event reports that a node has become unreachable or reachable.
            while not self._leader(group_id):
                if not deadline.left_s() or self._catalog.is_group_deleted(group_id):
                    return
                await asyncio.sleep(min(_POLL_S, deadline.left_s()) + 0.001)

    def _leader(self, group_id: int) -> int:
        """Returns the node that leads a group, or 0 if it is unknown or unreachable."""
        if (leadership := self._router.leadership(group_id)) is None:
            return 0
        node_id, _term = leadership
        return node_id if self._router.reaches(node_id) else 0
