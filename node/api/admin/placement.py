"""Places partitions on the nodes that a caller names, and reports the replicas of this node."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster
from cluster.controller import commands as c
from cluster.controller.catalog import Catalog
from cluster.controller.model import MemberState
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.log.placement.dedication import dedicate
from node.log.topics import AdminTopics
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import PARTITIONS_PER_TOPIC_MAX, Topic
from node.store.replica.shared_store import SharedStore
from node.store.storage.disk_watch import DiskRoom
from node.v1 import definitions_pb2 as own
from quorumq.v1 import admin_pb2 as pb


@dataclass(eq=False, repr=False)
class AdminPlacement:
    """Sets the desired replicas of partitions. Their leaders then carry out the moves.

    A `node_id` here names a member, which is one worker process. `machine_of` returns its node.
    """

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    topics: AdminTopics
    disk: DiskRoom

    async def reassign_replicas(self, request: own.ReassignReplicasRequest, call: Call) -> Empty:
        """Starts the moves directly, because only 100 tracked operations can run at a time."""
        deadline = Deadline.of(call)
        factor = request.replication_factor
        if request.validate_only:
            self.replica_sets_for(request.assignments, factor)
            return Empty()
        topic = self.access.topic_here(request.topic, request.topic_id)
        replica_sets = self.replica_sets_for(request.assignments, factor, topic)
        if factor != topic.replication_factor:
            if len(replica_sets) < topic.partitions:
                text = f"the partitions or the replication factor of {topic.name} have just changed"
                raise RequestRefused("OPERATION_CONFLICT", text)
            # The controller would undo an assignment that does not have the topic's factor. If this
            # node fails after the alteration, the controller chooses the remaining nodes.
            config = pb.TopicConfig(replication_factor=factor)
            alter = pb.AlterTopicRequest(name=topic.name, topic_id=topic.topic_id, config=config)
            await self.topics.alter_topic(alter, call)
        elif topic.is_shared:
            # Its Raft group hosts other topics too, so it must get a group of its own to move.
            host_group = self.access.catalog.host_group(topic.group_ids[0])
            if host_group is None or all(
                nodes == host_group.desired_nodes() for nodes in replica_sets
            ):
                return Empty()
            await dedicate(self.cluster, self.access, topic, deadline)

        async def move(pair: tuple[own.ReplicaAssignment, tuple[int, ...]]) -> None:
            assignment, node_ids = pair
            partition = assignment.partition

            def make_command() -> c.SetDesiredReplicas:
                self._check(partition, node_ids, topic)  # A node may have been drained meanwhile.
                group_id = topic.group_ids[partition]
                return c.SetDesiredReplicas(group_id=group_id, generation=0, node_ids=node_ids)

            await self.access.command(make_command, c.DesiredReplicas, deadline)

        await ask_each(list(zip(request.assignments, replica_sets, strict=True)), move)
        return Empty()

    def replica_sets_for(
        self, assignments: Sequence[own.ReplicaAssignment], factor: int, topic: Topic | None = None
    ) -> list[tuple[int, ...]]:
        """Checks the assignments, and adds nodes until each has `factor`. Raises RequestRefused.

        Without a topic, the partitions are new.
        """
        if len(assignments) > PARTITIONS_PER_TOPIC_MAX:
            text = f"a topic may have {PARTITIONS_PER_TOPIC_MAX} partitions"
            raise RequestRefused("BAD_CONFIG", text, violations=[("config.partitions", text)])
        replica_sets = [tuple(assignment.node_ids) for assignment in assignments]
        for assignment, node_ids in zip(assignments, replica_sets, strict=True):
            self._check(assignment.partition, node_ids, topic)
        if all(len(node_ids) >= factor for node_ids in replica_sets):
            return replica_sets
        catalog = self.access.catalog
        zones = {member.node_id: member.zone for member in catalog.members()}
        rotation = catalog.numbers.next_topic
        # The automatic placement is one flat tuple, with `factor` nodes for each partition.
        automatic = assign_replicas(self.cluster, len(replica_sets), factor, rotation)
        filled_sets = []
        for index, node_ids in enumerate(replica_sets):
            proposed = automatic[index * factor : (index + 1) * factor]
            filled_sets.append(_filled(node_ids, proposed, catalog, zones))
        return filled_sets

    def local_bytes(self, topic: Topic) -> dict[int, int]:
        """Returns the bytes on disk of each partition that has a replica on this node."""
        host = self.router.instances.host(topic.group_ids[0])
        if host and isinstance(host.store, SharedStore) and topic.number not in host.store.awake:
            # The shared topic is not in memory, and a listing must not load it.
            _, logged_bytes = host.store.sizes.of(topic.number)
            return {0: logged_bytes}
        replicas = enumerate(map(self.router.local, topic.group_ids))
        return {number: local.store.local_bytes() for number, local in replicas if local}

    def _check(self, partition: int, node_ids: tuple[int, ...], topic: Topic | None) -> None:
        """Raises RequestRefused. A member that is leaving may keep a replica, but not gain one."""
        catalog = self.access.catalog
        group = catalog.host_group(self.router.group_id(topic, partition)) if topic else None
        if not node_ids or len(set(node_ids)) < len(node_ids):
            raise _bad_assignment(partition, "name at least one node, and none twice")
        for node_id in node_ids:
            member = catalog.member(node_id)
            if member is None:
                raise _bad_assignment(partition, f"the cluster has no node {node_id}")
            has_replica = group is not None and node_id in group.desired_nodes()
            if member.state != MemberState.ACTIVE and not has_replica:
                raise _bad_assignment(partition, f"node {node_id} is {member.state.name.lower()}")
            if member.is_retiring and not has_replica:
                raise _bad_assignment(partition, f"worker {node_id} is retiring")
        if len(set(map(catalog.machine_of, node_ids))) < len(node_ids):
            raise _bad_assignment(partition, "two replicas cannot be on workers of the same node")


def _filled(
    node_ids: tuple[int, ...], proposed: tuple[int, ...], catalog: Catalog, zones: dict[int, str]
) -> tuple[int, ...]:
    """Adds proposed nodes, from unused zones first, until there are as many as were proposed."""
    used_zones = [zones[node_id] for node_id in node_ids]
    used_machines = set(map(catalog.machine_of, node_ids))
    candidates = [
        node_id for node_id in proposed if catalog.machine_of(node_id) not in used_machines
    ]
    candidates.sort(key=lambda node_id: used_zones.count(zones[node_id]))
    return (*node_ids, *candidates)[: len(proposed)]


def _bad_assignment(partition: int, why: str) -> RequestRefused:
    text = f"partition {partition}: {why}"
    return RequestRefused("BAD_CONFIG", text, violations=[("assignments", text)])
