"""AdminService.GetCluster: the cluster as the controller's leader sees it, asked through any node.

The catalog is everywhere, but who is silent, and whose clock is off, is for one node to say: else
the answer would depend on which node a client happens to ask. Disk room only each node knows
itself, so the one that answers asks them all, and waits for none of them long.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from itertools import islice

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID, Member, MemberState
from cluster.worker_names import name_workers
from node.api.admin.set_aside import AdminSetAside, may_see
from node.api.admin.worker_totals import node_info
from node.base.records import ingest
from node.base.rpc.call import Call, Deadline
from node.base.rpc.fan_out import ask_all
from node.store.metadata.catalog_access import CatalogAccess, shown
from node.store.metadata.objects.endpoints import endpoints_of
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.replication import fragile_topics
from node.store.metadata.workers import by_node
from node.store.storage.disk_watch import DiskRoom
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2, records_pb2

_SEEN = peer_method("admin.cluster", Empty, pb.GetClusterResponse)
_DISK = peer_method("admin.disk", Empty, pb.NodeInfo)

_CLUSTER_TIMEOUT_S = 3.0
_NODE_TIMEOUT_S = 0.5
_FRAGILE_NAMES_MAX = 10
_GROUPS_AT_ONCE = 1_000  # looked at before the loop gets its turn


class AdminCluster:
    """`limits`: all that are told, by name."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        *,
        disk: DiskRoom,
        limits: Mapping[str, int],
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._access = access
        self._disk = disk
        self._limits = limits
        self.set_aside = AdminSetAside(cluster, disk, seen=self.seen)
        cluster.calls.serve(_SEEN, lambda _: self._view())
        cluster.calls.serve(_DISK, lambda _: self._myself())

    async def get_cluster(self, request: pb.GetClusterRequest, call: Call) -> pb.GetClusterResponse:
        deadline = Deadline.of(call)
        await self._access.fresh(deadline)
        response = await self.seen(deadline)
        response.answering_node_id = self._access.catalog.machine_of(self._cluster.node_id)
        names = [topic.name for topic in fragile_topics(self._access.catalog)]
        response.fragile_topic_count = len(names)
        response.fragile_topics.extend(islice(filter(call.may_list, names), _FRAGILE_NAMES_MAX))
        for aside in (one for node in response.nodes for one in node.set_aside):
            aside.findings[:] = [one for one in aside.findings if may_see(call, one)]
        return response

    async def seen(self, deadline: Deadline) -> pb.GetClusterResponse:
        """By the controller's leader, or without `controller` by this node if that does not
        answer."""
        known = self._router.leadership(CONTROLLER_GROUP_ID)
        if known is not None and known[0] == self._cluster.node_id:
            return await self._view()
        told = await self._ask(known[0], deadline) if known is not None else None
        if told is not None:
            return told
        view = await self._view()
        view.ClearField("controller")
        return view

    async def _ask(self, node_id: int, deadline: Deadline) -> pb.GetClusterResponse | None:
        """What the controller's leader sees; None if it does not answer."""
        timeout_s = min(_CLUSTER_TIMEOUT_S, deadline.left_s() / 2)
        try:
            return await self._cluster.calls.ask(node_id, _SEEN, Empty(), timeout_s=timeout_s)
        except PeerError:
            return None

    # --- what there is ---------------------------------------------------------------------------

    async def _view(self) -> pb.GetClusterResponse:
        catalog = self._access.catalog
        members = catalog.members()
        rooms = await ask_all(members, self._room)
        told = {
            member.node_id: room.under_replicated_partitions
            for member, room in zip(members, rooms, strict=True)
            if isinstance(room, pb.NodeInfo) and room.HasField("under_replicated_partitions")
        }
        leader_counts, counts = await self._count(told)
        workers = [
            self._node(member, room, leader_counts.get(member.node_id, 0))
            for member, room in zip(members, rooms, strict=True)
            if isinstance(room, pb.NodeInfo)
        ]
        return pb.GetClusterResponse(
            cluster_id=shown(catalog.cluster_id),
            controller=self._router.leader(CONTROLLER_GROUP_ID),
            nodes=[node_info(catalog, own) for own in by_node(catalog, workers).values()],
            counts=counts,
            clock_jump_ms=self._cluster.time.jump_ms,
            clock_jump_may_be_downtime=self._cluster.time.may_be_downtime,
            features=_features(),
            codecs=[records_pb2.CODEC_ZSTD],
            limits=[errors_pb2.Limit(name=n, value=v) for n, v in sorted(self._limits.items())],
            machine_version=catalog.counters.machine_version,
        )

    def _node(self, member: Member, room: pb.NodeInfo, leader_count: int) -> pb.NodeInfo:
        node_id = member.node_id
        info = pb.NodeInfo(
            node_id=node_id,
            incarnation=shown(member.incarnation),
            state=self._state(member),
            zone=member.zone,
            client_endpoint=member.advertised,
            peer_endpoint=member.peer_endpoint,
            protocol_endpoints=endpoints_of(self._access.catalog, node_id),
            version=member.software_version,
            machine_version=member.machine_version_max,
            replica_count=self._access.catalog.replica_count_on(node_id),
            leader_count=leader_count,
            silent_ms=self._cluster.silence_ms(node_id),
            clock_skew_ms=self._cluster.clock_skew_ms(node_id),
        )
        if (trouble := self._cluster.trouble(node_id)) is not None:
            info.connection_trouble = name_workers(str(trouble))
        if (occupant := self._cluster.occupant(node_id)) is not None:
            info.has_empty_successor = not occupant.has_cluster
            if occupant.has_cluster:
                info.foreign_cluster_id = occupant.shown_cluster_id
        info.MergeFrom(room)
        return info

    def _state(self, member: Member) -> pb.NodeState:
        if member.state == MemberState.DRAINED:
            return pb.NODE_STATE_DRAINED  # also when it is stopped by now, as it should be
        if not self._cluster.is_alive(member.node_id):
            return pb.NODE_STATE_DEAD
        if member.state == MemberState.DRAINING:
            return pb.NODE_STATE_DRAINING
        controller = self._access.catalog.group(CONTROLLER_GROUP_ID)
        assert controller is not None, "a founded cluster has its controller group"
        if member.controller_replica_id not in controller.observed.members():
            return pb.NODE_STATE_JOINING
        return pb.NODE_STATE_ACTIVE

    async def _room(self, member: Member) -> pb.NodeInfo:
        """What only it knows; nothing for a node that does not answer."""
        if member.node_id == self._cluster.node_id:
            return await self._myself()
        if not self._cluster.is_alive(member.node_id):
            return pb.NodeInfo()
        try:
            return await self._cluster.calls.ask(
                member.node_id, _DISK, Empty(), timeout_s=_NODE_TIMEOUT_S
            )
        except PeerError:
            return pb.NodeInfo()

    async def _myself(self) -> pb.NodeInfo:
        room, short, missing, salvaged = self._disk, 0, set[int](), 0
        for number, group in enumerate(self._cluster.groups(), start=1):
            if number % _GROUPS_AT_ONCE == 0:
                await asyncio.sleep(0)
            salvaged += group.is_salvaged
            row = self._access.catalog.group(group.group_id) if group.is_leader else None
            topic = self._access.catalog.topic(row.owner) if row is not None else None
            if topic is not None and (
                self._cluster.replicas_at_work(group) < topic.replication_factor
            ):
                short += 1
                missing.update(
                    map(self._access.catalog.machine_of, self._cluster.out_of_sync(group))
                )
        return pb.NodeInfo(
            disk_free_bytes=room.free_bytes,
            disk_total_bytes=room.total_bytes,
            disk_full=room.full,
            under_replicated_partitions=short,
            out_of_sync_node_ids=sorted(missing),
            lists_no_peers=self._cluster.lists_no_peers,
            salvaged_replicas=salvaged,
            has_current_catalog=self._cluster.controller.has_refreshed,
            set_aside=self.set_aside.local(),
        )

    async def _count(self, told: Mapping[int, int]) -> tuple[dict[int, int], pb.ClusterCounts]:
        """Leaders by node, and the totals. `told`: how many of the partitions that a node leads
        lack a replica. Where the leader did not say, it is known of dead nodes only."""
        catalog = self._access.catalog
        alive = {m.node_id: self._cluster.is_alive(m.node_id) for m in catalog.members()}
        leaders: dict[int, int] = {}
        leaderless, under_replicated = 0, sum(told.values())
        for number, group in enumerate(catalog.groups(), start=1):
            if number % _GROUPS_AT_ONCE == 0:
                await asyncio.sleep(0)
            topic = catalog.topic(group.owner)
            if topic is None:
                continue  # the controller's, or deleted meanwhile
            known = self._router.leadership(group.group_id)
            if known is None:
                leaderless += 1
            else:
                leaders[known[0]] = leaders.get(known[0], 0) + 1
                if known[0] in told:
                    continue
            live = sum(alive.get(group.node_of(voter), False) for voter in group.observed.voters)
            under_replicated += live < topic.replication_factor
        return leaders, pb.ClusterCounts(
            topics=catalog.topic_count,
            partitions=catalog.partition_count,
            under_replicated_partitions=under_replicated,
            leaderless_partitions=leaderless,
            running_operations=len(catalog.running_operations()),
        )


def _features() -> list[pb.FeatureInfo]:
    """By bit. What no node supports yet has level 0."""
    levels = {
        name: level for level, added in enumerate(ingest.FEATURE_LEVELS, start=1) for name in added
    }
    return [
        pb.FeatureInfo(
            feature=f"FEATURE_{name.upper()}", name=name, feature_level=levels.get(name, 0)
        )
        for name, _ in sorted(ingest.FEATURES.items(), key=lambda item: item[1])
    ]
