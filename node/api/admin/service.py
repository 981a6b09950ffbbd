"""Assembles the administrative services."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.api import Cluster
from cluster.tasks import TaskGroup
from node.api.admin.cluster import AdminCluster
from node.api.admin.consumer_groups import AdminConsumerGroups
from node.api.admin.dead_letter_summary import DeadLetterSummaries
from node.api.admin.definitions import TopicDefinitions
from node.api.admin.held_space import HeldSpace
from node.api.admin.history.service import AdminHistory
from node.api.admin.leaders import AdminLeaders
from node.api.admin.listings import AdminListings
from node.api.admin.operations import AdminOperations
from node.api.admin.partitions import AdminPartitions
from node.api.admin.placement import AdminPlacement
from node.api.admin.ranking import Ranking
from node.api.admin.redrives import AdminRedrives
from node.api.admin.statistics import AdminStatistics
from node.api.admin.trace.operations import TraceOperations
from node.api.admin.trace.service import AdminTraces
from node.api.consent.counting import RemovalCounter
from node.base.counters import NodeCounters
from node.base.node_warnings import NodeWarnings
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.pauses import QueuePauses
from node.delivery.redis_groups.service import RedisGroupService
from node.delivery.stream.failure_leader import FailureLeader
from node.delivery.stream.owners import PartitionOwners
from node.delivery.subscriptions.consumer_views import ConsumerViews
from node.delivery.subscriptions.consumers import AdminConsumers
from node.delivery.subscriptions.other_readers import OtherReaders
from node.delivery.subscriptions.records import AdminRecords
from node.delivery.subscriptions.service import AdminSubscriptions
from node.delivery.subscriptions.views import SubscriptionViews
from node.log.partition_growth.driver import GrowthDriver
from node.log.partition_growth.subscriptions import AddedSubscriptions
from node.log.partition_views import PartitionViews
from node.log.placement.dedication import PolicyMoves
from node.log.placement.pending_replication import PendingReplication
from node.log.placement.tiering import TieringChecks
from node.log.read.offsets import Offsets
from node.log.topics import AdminTopics
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.service import MetadataService
from node.store.metadata.topology import Topology
from node.store.storage.disk_watch import DiskRoom


class AdminService:
    """Holds one service for each kind of resource. `find_queue` looks up a queue that this node
    leads, and GetCluster reports `limits`, `exposure` and `warnings`."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        *,
        offsets: Offsets,
        find_queue: FindQueue,
        owners: PartitionOwners,
        stream_failures: FailureLeader,
        stream_groups: RedisGroupService,
        pauses: QueuePauses,
        disk: DiskRoom,
        tiering: TieringChecks,
        limits: Mapping[str, int],
        exposure: tuple[str, ...],
        warnings: NodeWarnings,
        counters: NodeCounters,
        tasks: TaskGroup,
    ) -> None:
        views = PartitionViews(cluster, router)
        subscription_views = SubscriptionViews(router, find_queue)
        added = AddedSubscriptions(router, subscription_views.begin, tasks)
        growth = GrowthDriver(cluster, router, access, added, tasks)
        replication = PendingReplication(cluster, access, tasks)
        PolicyMoves(cluster, access, tasks)
        self.topics = AdminTopics(cluster, router, access, growth, tiering)
        self.metadata = MetadataService(cluster, router, access)
        self.topology = Topology(cluster, router, access)
        self.cluster = AdminCluster(
            cluster, router, access, disk, limits, exposure, warnings, counters
        )
        self.operations = AdminOperations(
            cluster, router, access, self.cluster.leader_view, replication
        )
        self.partitions = AdminPartitions(cluster, router, access, offsets, views)
        self.placement = AdminPlacement(cluster, router, access, self.topics, disk)
        self.definitions = TopicDefinitions(access, self.topics, self.placement, self.partitions)
        self.leaders = AdminLeaders(cluster, router, access, views)
        readers = OtherReaders(router, subscription_views)
        self.subscriptions = AdminSubscriptions(
            access, router, offsets, subscription_views, pauses, readers
        )
        self.removals = RemovalCounter(self.subscriptions, self.partitions)
        self.redrives = AdminRedrives(router, access, self.removals, self.operations)
        consumer_views = ConsumerViews(router, find_queue, owners, stream_groups)
        groups = CoordinatorLocator(cluster, router)
        self.consumers = AdminConsumers(access, router, consumer_views, groups)
        self.records = AdminRecords(router, access, offsets, find_queue, stream_failures, readers)
        wall_ms = cluster.time.now_ms
        operations = TraceOperations(router, find_queue, consumers=consumer_views, wall_ms=wall_ms)
        self.traces = AdminTraces(access, operations)
        self.dead_letters = DeadLetterSummaries(router, access)
        self.statistics = AdminStatistics(cluster, router, counters, disk, tasks)
        self._add_users_of_statistics(cluster, router, access, groups)

    def _add_users_of_statistics(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        groups: CoordinatorLocator,
    ) -> None:
        self.held_space = HeldSpace(cluster, self.statistics)
        self.ranking = Ranking(self.statistics)
        self.listings = AdminListings(access, self.ranking, cluster.time.now_ms)
        self.history = AdminHistory(cluster, router, self.statistics)
        self.groups = AdminConsumerGroups(access, self.subscriptions, self.statistics, groups)
