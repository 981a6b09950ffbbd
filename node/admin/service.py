"""Assembles the administrative services."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.admin.cluster import AdminCluster
from node.admin.consumer_groups import AdminConsumerGroups
from node.admin.consumer_views import ConsumerViews
from node.admin.consumers import AdminConsumers
from node.admin.dead_letter_summary import DeadLetterSummaries
from node.admin.definitions import TopicDefinitions
from node.admin.history.service import AdminHistory
from node.admin.leaders import AdminLeaders
from node.admin.moves import MoveChecks
from node.admin.operations import AdminOperations
from node.admin.partition_views import PartitionViews
from node.admin.partitions import AdminPartitions
from node.admin.pending_replication import PendingReplication
from node.admin.placement import AdminPlacement
from node.admin.record_views import RecordViews
from node.admin.records import AdminRecords
from node.admin.statistics import AdminStatistics
from node.admin.subscription_views import SubscriptionViews
from node.admin.subscriptions import AdminSubscriptions
from node.admin.topics import AdminTopics
from node.admin.trace.operations import TraceOperations
from node.admin.trace.service import AdminTraces
from node.consume.groups.locator import CoordinatorLocator
from node.consume.queue.leader.leader_link import FindQueue
from node.consume.stream.owners import PartitionOwners
from node.growth.driver import GrowthDriver
from node.growth.subscriptions import AddedSubscriptions
from node.metadata.catalog_access import CatalogAccess
from node.metadata.partition_router import PartitionRouter
from node.metadata.service import MetadataService
from node.metadata.topology import Topology
from node.observability.counters import NodeCounters
from node.pending.service import GroupService
from node.read.offsets import Offsets
from node.storage.disk_watch import DiskRoom


class AdminService:
    """Holds one service for each kind of resource. `find_queue` looks up a queue that this node
    leads, and `limits` are the limits that GetCluster reports."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        *,
        offsets: Offsets,
        find_queue: FindQueue,
        owners: PartitionOwners,
        stream_groups: GroupService,
        disk: DiskRoom,
        limits: Mapping[str, int],
        counters: NodeCounters,
        tasks: TaskGroup,
    ) -> None:
        views = PartitionViews(cluster, router)
        subscription_views = SubscriptionViews(router, find_queue)
        added = AddedSubscriptions(router, subscription_views.begin, tasks)
        growth = GrowthDriver(cluster, router, access, added, tasks)
        replication = PendingReplication(cluster, access, tasks)
        self.topics = AdminTopics(cluster, router, access, growth)
        self.metadata = MetadataService(cluster, router, access)
        self.topology = Topology(cluster, access)
        self.cluster = AdminCluster(cluster, router, access, disk=disk, limits=limits)
        moves = MoveChecks(router, access, subscription_views)
        self.operations = AdminOperations(
            cluster, router, access, seen=self.cluster.seen, moves=moves, replication=replication
        )
        self.partitions = AdminPartitions(cluster, router, access, offsets=offsets, views=views)
        self.placement = AdminPlacement(cluster, router, access, topics=self.topics, disk=disk)
        self.definitions = TopicDefinitions(router, access, self.topics, self.placement)
        self.leaders = AdminLeaders(cluster, router, access, views=views)
        self.subscriptions = AdminSubscriptions(
            access=access,
            router=router,
            offsets=offsets,
            views=subscription_views,
        )
        consumer_views = ConsumerViews(router, find_queue, owners, stream_groups)
        self.consumers = AdminConsumers(
            access=access,
            router=router,
            views=consumer_views,
            groups=CoordinatorLocator(cluster, router),
        )
        self.records = AdminRecords(
            access=access, router=router, offsets=offsets, views=RecordViews(router, find_queue)
        )
        wall_ms = cluster.time.now_ms
        operations = TraceOperations(
            router, find_queue=find_queue, consumers=consumer_views, wall_ms=wall_ms
        )
        self.traces = AdminTraces(access, operations)
        self.dead_letters = DeadLetterSummaries(router, access)
        self.statistics = AdminStatistics(
            cluster, router, counters=counters, disk=disk, tasks=tasks
        )
        self.history = AdminHistory(cluster, router, self.statistics)
        self.groups = AdminConsumerGroups(access, self.subscriptions, self.statistics)
