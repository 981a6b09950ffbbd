"""Implements TransferLeader, which moves a leadership and waits until it has moved."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from cluster.api import Cluster, PeerError
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.log.partition_views import PartitionViews
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from quorumq.v1 import admin_pb2 as pb

TRANSFER_S = 5.0
_WRITES_PER_TRANSFER = 4  # the successor's last entries, two votes, and its first entry
_ATTEMPT_TIMEOUT_S = 1.5  # Raft gives an attempt up after an election timeout


@dataclass(eq=False, repr=False)
class AdminLeaders:
    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    views: PartitionViews

    async def transfer_leader(
        self, request: pb.TransferLeaderRequest, call: Call
    ) -> pb.TransferLeaderResponse:
        """Tries for TRANSFER_S, through lost attempts and changes of leader. Raises RequestRefused
        OPERATION_CONFLICT when nobody took over."""
        deadline = Deadline.of(call)
        group_id = await self._group_id(request, deadline)
        to_node = request.to_node_id if request.HasField("to_node_id") else None
        if to_node is not None and self.access.catalog.member(to_node) is None:
            raise RequestRefused("NODE_NOT_FOUND", f"the cluster has no node {to_node}")
        transfer_s = self.cluster.disk.allowing_for_writes(TRANSFER_S, _WRITES_PER_TRANSFER)
        within = Deadline(min(transfer_s, deadline.left_s()))
        leadership = await self.router.hold(group_id, deadline)
        first_leader_id, _ = leadership
        machine_of = self.access.catalog.machine_of
        problem = "nobody took over in time"
        while within.left_s() > 0:
            # The former leader may be elected again if its successor loses the election.
            leader_id, _ = leadership
            if to_node is None:
                has_moved = leader_id != first_leader_id
            else:
                has_moved = machine_of(leader_id) == machine_of(to_node)
            if has_moved:
                return pb.TransferLeaderResponse(leader=self.router.leader(group_id))
            try:
                await self._request_transfer(group_id, leader_id, to_node, within)
                arrival = Deadline(min(_ATTEMPT_TIMEOUT_S, within.left_s()))
                leadership = await self.router.hold(group_id, arrival, not_this=leadership)
            except (PeerError, RequestRefused) as error:
                if isinstance(error, RequestRefused) and error.reason != "NO_LEADER":
                    raise
                problem = str(error)
                await asyncio.sleep(min(QUICK_RETRY_S, within.left_s()))
                leadership = self.router.leadership(group_id) or leadership
        raise RequestRefused("OPERATION_CONFLICT", f"the leadership stays where it is: {problem}")

    async def _group_id(self, request: pb.TransferLeaderRequest, deadline: Deadline) -> int:
        if request.topic:
            topic = await self.access.replicated_topic(request.topic, None, deadline)
            # A shared topic is led wherever its shared group is.
            return self.access.catalog.host_of(self.router.group_id(topic, request.partition))
        if request.partition:
            raise RequestRefused("PARTITION_NOT_FOUND", "the controller has partition 0 only")
        return CONTROLLER_GROUP_ID

    async def _request_transfer(
        self, group_id: int, leader_id: int, to_node: int | None, within: Deadline
    ) -> None:
        """Returns when a replica was asked to take over. Raises PeerError if a retry may succeed,
        and RequestRefused otherwise."""
        if to_node is None:
            targets = await self._candidates(group_id, leader_id, within)
        else:
            self._check_target(group_id, to_node)
            targets = [to_node]
        if not targets:
            raise RequestRefused("OPERATION_CONFLICT", "no other live replica could take over")
        problem: PeerError | None = None
        for target in targets:
            try:
                await self.cluster.transfer_leadership(
                    group_id, from_node=leader_id, to_node=self._voter_on(group_id, target)
                )
                return
            except PeerError as error:
                problem = error
        assert problem is not None
        if to_node is not None and problem.code == "NOT_FOUND":
            raise bad_request("to_node_id", f"node {to_node} has no voting replica of it")
        raise problem

    def _check_target(self, group_id: int, node_id: int) -> None:
        """Refuses a node that leads last if it would pass the leadership on at once."""
        target = self._voter_on(group_id, node_id)
        group = self.access.catalog.group(group_id)
        voters = [] if group is None else [group.node_of(r) for r in group.observed.voters]
        is_last_resort = target in voters and self.cluster.is_last_resort(target)
        if is_last_resort and any(map(self.cluster.may_lead, voters)):
            raise RequestRefused(
                "OPERATION_CONFLICT",
                f"node {node_id} has the setting leads_last, and another node can lead",
            )

    def _voter_on(self, group_id: int, node_id: int) -> int:
        """Returns the worker of a node that has a voter of the group, or else `node_id`."""
        catalog = self.access.catalog
        group = catalog.group(group_id)
        voters = [] if group is None else [group.node_of(r) for r in group.observed.voters]
        return next((n for n in voters if catalog.machine_of(n) == node_id), node_id)

    async def _candidates(self, group_id: int, leader_id: int, within: Deadline) -> list[int]:
        """Returns the nodes that could take over, the most up-to-date first. The controller's
        progress is not queried, because its leader refuses a follower that is behind."""
        group = self.access.catalog.group(group_id)
        if group is None:
            raise RequestRefused("PARTITION_NOT_FOUND", "the topic was deleted")
        progress = {group.node_of(voter): 0 for voter in group.observed.voters}
        if group_id != CONTROLLER_GROUP_ID:
            request = pb.DescribeTopicRequest()
            described = await self.router.ask(group_id, self.views.describe, request, within)
            progress = {
                replica.node_id: replica.match_index
                for replica in described.replicas
                if replica.role == pb.REPLICA_ROLE_VOTER
            }
        progress = {self._voter_on(group_id, n): index for n, index in progress.items()}
        able = [n for n in self.cluster.possible_leaders(progress) if n != leader_id]
        return sorted(able, key=lambda node_id: (-progress[node_id], node_id))
