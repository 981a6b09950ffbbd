"""Finds the coordinator of a group from any node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from google.protobuf.empty_pb2 import Empty

from cluster import features
from cluster.api import Cluster, PeerError, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.background.timing import QUICK_RETRY_S, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.delivery.kafka_groups.records import saved_records
from node.store.metadata.coordinator_placement import group_among
from node.store.metadata.objects.endpoints import endpoints_of
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import GROUPS_TOPIC
from node.v1.groups_pb2 import GroupRecord, RemoveGroupMember

REMOVE_MEMBER = peer_method("group.remove_member", RemoveGroupMember, Empty)

FIND_S = 1.0
_REMOVE_S = 5.0
_PROTOCOL = "kafka"


class CoordinatorLocator:
    """Hashes a group's key to its shard, which is the Raft group that stores its members.

    The shards are the partitions of the internal topic. Until that exists, the controller is the
    shard of all groups.
    """

    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._calls = cluster.calls
        self._router = router

    @property
    def is_enabled(self) -> bool:
        return self._router.catalog.counters.machine_version >= features.GROUPS

    @property
    def shards(self) -> tuple[int, ...]:
        topic = self._router.catalog.internal_topic(GROUPS_TOPIC)
        return (CONTROLLER_GROUP_ID,) if topic is None else topic.group_ids

    def shard_of(self, key: str) -> int:
        return group_among(self.shards, key)

    def has_port(self, node_id: int) -> bool:
        return _PROTOCOL in endpoints_of(self._router.catalog, node_id)

    def node_at(self, shard: int) -> int:
        """Returns the coordinator's node id, or 0 during an election. It is the shard's leader,
        unless clients can only reach other nodes."""
        router = self._router
        if (leadership := router.leadership(shard)) is None:
            return 0
        if shard == CONTROLLER_GROUP_ID or self.has_port(leadership[0]):
            return leadership[0]
        nodes = sorted(member.node_id for member in router.catalog.members())
        others = [
            node_id for node_id in nodes if self.has_port(node_id) and router.reaches(node_id)
        ]
        return others[shard % len(others)] if others else leadership[0]

    async def find(self, key: str, deadline: Deadline) -> int:
        """Returns the coordinator's node id. It waits for an election, which is usually shorter
        than a client's pause before it asks again."""
        await self._reach(lambda: [self.shard_of(key)], deadline)
        return self.node_at(self.shard_of(key))

    async def await_all(self) -> None:
        """Raises GroupRefused unless every group has a coordinator."""
        await self._reach(lambda: self.shards, Deadline(FIND_S))

    async def records(self, keys: Iterable[str], deadline: Deadline) -> dict[str, GroupRecord]:
        """Returns the saved records of the groups that exist; see `saved_records`."""
        return await saved_records(self._router, keys, deadline)

    async def remove_member(self, key: str, member_id: str) -> None:
        """Removes a member, which may join again. Raises RequestRefused OUTCOME_UNKNOWN."""
        request = RemoveGroupMember(key=key, member_id=member_id)
        try:
            if (node_id := await self.find(key, Deadline(FIND_S))) == self._router.node_id:
                await self._calls.answer(REMOVE_MEMBER.name, request.SerializeToString())
            else:
                await self._calls.ask(node_id, REMOVE_MEMBER, request, timeout_s=_REMOVE_S)
        except (GroupRefused, PeerError) as error:
            text = f"the group's coordinator did not answer: {error}"
            raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from error

    async def _reach(self, shards: Callable[[], Sequence[int]], deadline: Deadline) -> None:
        def is_reachable() -> bool:
            return self.is_enabled and all(map(self._router.reaches_leader, shards()))

        if not await poll_until(is_reachable, QUICK_RETRY_S, deadline):
            text = "a coordinator is being elected"
            if not self.is_enabled:
                text = "the cluster has nodes of an older version"
            raise GroupRefused(GroupError.COORDINATOR_NOT_AVAILABLE, text)
