"""Implements GetCluster, and the two calls that resolve the storage problems which it reports.

The controller's leader judges liveness and clock skew, so that the answer does not depend on which
node a client asks. It asks every node for the facts that only that node knows, such as its disk
space and the damaged data that it has set aside.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import islice

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, Leadership, PeerError, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID, Member, MemberState
from cluster.worker_names import name_workers
from node.api.admin.transfers import AdminTransfers
from node.api.admin.worker_totals import node_info
from node.base.counters import NodeCounters
from node.base.node_warnings import NodeWarnings
from node.base.records import ingest
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import paced
from node.log.tiering.service import CHECK_OWNERSHIP, REPORT, TAKE_OWNERSHIP
from node.store.metadata.catalog_access import CatalogAccess, shown
from node.store.metadata.objects.endpoints import endpoints_for_clients
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import INTERNAL_TOPICS
from node.store.metadata.topics.replication import fragile_topics
from node.store.metadata.workers import by_node
from node.store.storage.disk_watch import DiskRoom
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2, records_pb2

_CLUSTER_VIEW = peer_method("admin.cluster", Empty, pb.GetClusterResponse)
_NODE_REPORT = peer_method("admin.disk", Empty, pb.NodeInfo)

_CLUSTER_TIMEOUT_S = 3.0
_NODE_TIMEOUT_S = 0.5
_ELECTION_S = 1.0
_FRAGILE_NAMES_MAX = 10

logger = logging.getLogger(__name__)

_DELETE = peer_method("admin.delete_set_aside", pb.SetAsideDirectory, pb.SetAsideDirectory)
_WITHDRAWN = "its disk hangs, so it refuses clients and peers. It returns when the disk works again"
_FINDINGS_MAX = 20

_CHECK_TIMEOUT_S = 2.0


@dataclass(eq=False, repr=False)
class AdminCluster:
    """Reports on the nodes of the cluster. `limits` are those that GetCluster lists, by name."""

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    disk: DiskRoom
    limits: Mapping[str, int]
    exposure: tuple[str, ...]  # the warnings about this node's unprotected ports
    warnings: NodeWarnings
    counters: NodeCounters

    def __post_init__(self) -> None:
        self.transfers = AdminTransfers(self.cluster, self.access)
        self.cluster.calls.serve(_DELETE, self._delete_here)
        self.cluster.calls.serve(_CLUSTER_VIEW, lambda _: self._view(Deadline(_ELECTION_S)))
        self.cluster.calls.serve(_NODE_REPORT, lambda _: self._own_report())

    async def get_cluster(self, request: pb.GetClusterRequest, call: Call) -> pb.GetClusterResponse:
        deadline = Deadline.of(call)
        await self.access.fresh(deadline)
        response = await self.leader_view(deadline)
        response.answering_node_id = self.access.catalog.machine_of(self.cluster.node_id)
        names = [topic.name for topic in fragile_topics(self.access.catalog)]
        response.fragile_topic_count = len(names)
        response.fragile_topics.extend(islice(filter(call.may_list, names), _FRAGILE_NAMES_MAX))
        for aside in (one for node in response.nodes for one in node.set_aside):
            aside.findings[:] = [one for one in aside.findings if _may_see(call, one)]
        self.transfers.complete(response, call)
        return response

    async def leader_view(self, deadline: Deadline) -> pb.GetClusterResponse:
        """Returns the leader's view, or else this node's view without `controller`."""
        election = Deadline(min(_ELECTION_S, deadline.left_s() / 4))
        if (leadership := await self._leadership(CONTROLLER_GROUP_ID, election)) is not None:
            leader_id, _ = leadership
            timeout_s = min(_CLUSTER_TIMEOUT_S, deadline.left_s() / 2)
            view = await self.cluster.calls.try_ask(leader_id, _CLUSTER_VIEW, Empty(), timeout_s)
            if view:
                return view
        view = await self._view(election)
        view.ClearField("controller")
        return view

    async def _leadership(self, group_id: int, election: Deadline) -> Leadership | None:
        """Returns a group's leadership. While all nodes run, a missing leader is waited for, since
        the group has most likely just been created or is being handed over."""
        leadership = self.router.leadership(group_id)
        if leadership is None and election.left_s() and self._reaches_all():
            with suppress(RequestRefused):
                return await self.router.hold(group_id, election)
        return leadership

    def _reaches_all(self) -> bool:
        members = self.access.catalog.members()
        serving = (one.node_id for one in members if one.state != MemberState.DRAINED)
        return all(map(self.router.reaches, serving))

    async def _view(self, election: Deadline) -> pb.GetClusterResponse:
        catalog = self.access.catalog
        members = catalog.members()
        reports = list(zip(members, await ask_each(members, self._report_of), strict=True))
        reported = {
            member.node_id: report.under_replicated_partitions
            for member, report in reports
            if report.HasField("under_replicated_partitions")
        }
        leaders, counts = await self._count(reported, election)
        controller = await self._leadership(CONTROLLER_GROUP_ID, election)
        workers = [self._node(one, report, leaders[one.node_id]) for one, report in reports]
        return pb.GetClusterResponse(
            cluster_id=shown(catalog.cluster_id),
            controller=self.router.describe_leader(controller),
            nodes=[node_info(catalog, own) for own in by_node(catalog, workers).values()],
            counts=counts,
            clock_jump_ms=self.cluster.time.jump_ms,
            clock_jump_may_be_downtime=self.cluster.time.may_be_downtime,
            features=_features(),
            codecs=[records_pb2.CODEC_ZSTD],
            limits=[errors_pb2.Limit(name=n, value=v) for n, v in sorted(self.limits.items())],
            machine_version=catalog.counters.machine_version,
        )

    def _node(self, member: Member, report: pb.NodeInfo, leader_count: int) -> pb.NodeInfo:
        node_id = member.node_id
        info = pb.NodeInfo(
            node_id=node_id,
            incarnation=shown(member.incarnation),
            state=self._state(member),
            zone=member.zone,
            client_endpoint=self.cluster.advertised(member),
            peer_endpoint=member.peer_endpoint,
            protocol_endpoints=endpoints_for_clients(self.cluster, self.access.catalog, member),
            version=member.software_version,
            machine_version=member.machine_version_max,
            replica_count=self.access.catalog.replica_count_on(node_id),
            leader_count=leader_count,
            silent_ms=self.cluster.silence_ms(node_id),
            clock_skew_ms=self.cluster.clock_skew_ms(node_id),
        )
        if (trouble := self.cluster.trouble(node_id)) is not None:
            info.connection_trouble = name_workers(str(trouble))
        if (occupant := self.cluster.occupant(node_id)) is not None:
            info.has_empty_successor = not occupant.has_cluster
            if occupant.has_cluster:
                info.foreign_cluster_id = occupant.shown_cluster_id
        if self.cluster.has_withdrawn(node_id):
            info.warnings.append(_WITHDRAWN)
        info.MergeFrom(report)
        return info

    def _state(self, member: Member) -> pb.NodeState:
        if member.state == MemberState.DRAINED:
            return pb.NODE_STATE_DRAINED  # also when it is stopped by now, as it should be
        if not self.cluster.is_alive(member.node_id):
            return pb.NODE_STATE_DEAD
        if member.state == MemberState.DRAINING:
            return pb.NODE_STATE_DRAINING
        controller = self.access.catalog.group(CONTROLLER_GROUP_ID)
        assert controller is not None, "a founded cluster has its controller group"
        if member.controller_replica_id not in controller.observed.members():
            return pb.NODE_STATE_JOINING
        return pb.NODE_STATE_ACTIVE

    async def _report_of(self, member: Member) -> pb.NodeInfo:
        """Returns the fields that only the member knows, or none if it does not answer."""
        if not self.cluster.is_alive(member.node_id):
            return pb.NodeInfo()
        report = await self.cluster.calls.try_ask(
            member.node_id, _NODE_REPORT, Empty(), _NODE_TIMEOUT_S
        )
        return report or pb.NodeInfo()

    async def _own_report(self) -> pb.NodeInfo:
        catalog = self.access.catalog
        under_replicated = 0
        out_of_sync = set[int]()
        salvaged = 0
        async for group in paced(self.cluster.groups()):
            if group.is_salvaged:
                salvaged += 1
            row = catalog.group(group.group_id) if group.is_leader else None
            topic = catalog.topic(row.owner) if row is not None else None
            if topic and self.cluster.replicas_at_work(group) < topic.replication_factor:
                under_replicated += 1
                out_of_sync.update(map(catalog.machine_of, self.cluster.out_of_sync(group)))
        encryption = self.disk.encryption
        report = pb.NodeInfo(
            disk_free_bytes=self.disk.free_bytes,
            disk_total_bytes=self.disk.total_bytes,
            disk_full=self.disk.full,
            disk_full_in_ms=self.disk.full_in_ms,
            disk_pinned_bytes=self.cluster.platform.engine.pinned_bytes() or None,
            memory_limit_bytes=self.counters.memory_limit_bytes_now,
            memory_used_bytes=self.counters.memory_used_bytes_now,
            memory_alarm=bool(self.counters.memory_alarm_now),
            memory_full=self.counters.is_memory_full,
            under_replicated_partitions=under_replicated,
            out_of_sync_node_ids=sorted(out_of_sync),
            exposure=pb.PortExposure(problems=self.exposure),
            warnings=[*self.cluster.disk.warnings(), *self.warnings.current()],
            lists_no_peers=self.cluster.lists_no_peers,
            leads_last=self.cluster.leads_last,
            salvaged_replicas=salvaged,
            has_current_catalog=self.cluster.controller.has_refreshed,
            set_aside=self._set_aside_here(),
            transfers=await self.transfers.own_report(),
            encryption=pb.EncryptionInfo(**asdict(encryption.status())) if encryption else None,
        )
        calls = self.cluster.calls
        node_id = self.cluster.node_id
        report.MergeFrom(await calls.ask_member(node_id, REPORT, Empty(), _NODE_TIMEOUT_S))
        return report

    async def _count(
        self, reported: Mapping[int, int], election: Deadline
    ) -> tuple[Counter[int], pb.ClusterCounts]:
        """Returns the number of leaders by node, and the totals. `reported` has each leader's own
        count of under-replicated partitions. For other leaders, only dead replicas are noticed."""
        catalog = self.access.catalog
        alive = {m.node_id: self.cluster.is_alive(m.node_id) for m in catalog.members()}
        leaders = Counter[int]()
        leaderless = 0
        under_replicated = sum(reported.values())
        async for group in paced(catalog.groups()):
            topic = catalog.topic(group.owner)
            if topic is None:
                continue  # the controller's, or deleted meanwhile
            leadership = await self._leadership(group.group_id, election)
            if leadership is None and catalog.is_group_deleted(group.group_id):
                continue
            if leadership is None:
                leaderless += 1
            else:
                leader_id, _ = leadership
                leaders[leader_id] += 1
                if leader_id in reported:
                    continue
            live = sum(alive.get(group.node_of(voter), False) for voter in group.observed.voters)
            if live < topic.replication_factor:
                under_replicated += 1
        internal_topics = filter(None, map(catalog.internal_topic, INTERNAL_TOPICS))
        return leaders, pb.ClusterCounts(
            topics=catalog.topic_count + catalog.shared.counters.topics,
            partitions=catalog.partition_count + catalog.shared.counters.topics,
            internal_partitions=sum(topic.partitions for topic in internal_topics) or None,
            under_replicated_partitions=under_replicated,
            leaderless_partitions=leaderless,
            running_operations=len(catalog.running_operations()),
        )

    def _set_aside_here(self) -> Iterator[pb.SetAsideDirectory]:
        for aside in self.disk.set_aside:
            findings = [*aside.diverged, *(aside.findings or ())]
            if (more := len(findings) - _FINDINGS_MAX) > 0:
                file = "diverged.txt" if aside.findings is None else "salvage.txt"
                findings = [*findings[:_FINDINGS_MAX], f"and {more:,} more in {file}"]
            yield pb.SetAsideDirectory(
                path=str(aside.path),
                member_id=self.cluster.node_id,
                size_bytes=aside.size_bytes,
                reason=aside.reason,
                is_salvaged=aside.findings is not None,
                findings=findings,
            )

    async def delete_set_aside(
        self, request: pb.DeleteSetAsideRequest, call: Call
    ) -> pb.DeleteSetAsideResponse:
        deadline = Deadline.of(call)
        cluster = await self.leader_view(deadline)
        node = next((one for one in cluster.nodes if one.node_id == request.node_id), None)
        if node is None:
            raise RequestRefused("NODE_NOT_FOUND", f"the cluster has no node {request.node_id}")
        if why := _why_needed(cluster, node):
            text = f"the data that node {node.node_id} has set aside may still be needed: {why}"
            raise RequestRefused("OPERATION_CONFLICT", text)
        try:
            for aside in node.set_aside:
                await self.cluster.calls.ask_member(
                    aside.member_id, _DELETE, aside, deadline.left_s()
                )
                aside.ClearField("findings")
        except PeerError as error:
            text = f"node {node.node_id} has not finished the deletion: {error}"
            raise RequestRefused("OPERATION_CONFLICT", text) from error
        return pb.DeleteSetAsideResponse(deleted=node.set_aside)

    async def _delete_here(self, wanted: pb.SetAsideDirectory) -> pb.SetAsideDirectory:
        """Raises PeerError."""
        for aside in list(self.disk.set_aside):
            if str(aside.path) == wanted.path:
                try:
                    await self.disk.set_aside.delete(aside.path)
                except OSError as error:
                    raise PeerError("FAILED", str(error)) from error
                logger.warning("%s was deleted on request", aside.path)
        return wanted

    async def own_remote_store(
        self, request: pb.OwnRemoteStoreRequest, call: Call
    ) -> pb.OwnRemoteStoreResponse:
        calls = self.cluster.calls
        try:
            response = await calls.ask_member(self.cluster.node_id, TAKE_OWNERSHIP, request, HOLD_S)
        except PeerError as error:
            raise RequestRefused(error.code, error.message) from error
        # A health check right after the call must not show the former state.
        await ask_each(
            self.cluster.catalog.members(),
            lambda member: calls.try_ask(
                member.node_id, CHECK_OWNERSHIP, Empty(), _CHECK_TIMEOUT_S
            ),
        )
        return response


def _features() -> list[pb.FeatureInfo]:
    """Lists the features in the order of their bits. An unsupported one has level 0."""
    levels = {
        name: level for level, added in enumerate(ingest.FEATURE_LEVELS, start=1) for name in added
    }
    return [
        pb.FeatureInfo(
            feature=f"FEATURE_{name.upper()}", name=name, feature_level=levels.get(name, 0)
        )
        for name, _ in sorted(ingest.FEATURES.items(), key=lambda item: item[1])
    ]


def _may_see(call: Call, finding: str) -> bool:
    """A finding about a partition begins with the full name of its topic."""
    subject = finding.partition(" ")[0]
    return "/" not in subject or call.may_list(subject)


def _why_needed(cluster: pb.GetClusterResponse, node: pb.NodeInfo) -> str:
    """Returns why the node's set-aside data must not be deleted yet, or an empty string.

    A Raft group with a leader has every committed entry, so no older copy can add to it.
    """
    if not cluster.HasField("controller"):
        return "the controller has no leader"
    if count := cluster.counts.leaderless_partitions:
        return f"{count:,} partitions have no leader"
    if not node.has_current_catalog:
        return "it has not rejoined the cluster"
    return ""
