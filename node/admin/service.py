"""AdminService: its RPCs, each from the part that has its job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from cluster.api import Cluster
from node.admin.cluster import AdminCluster
from node.admin.consumer_views import ConsumerViews
from node.admin.consumers import AdminConsumers
from node.admin.leaders import AdminLeaders
from node.admin.operations import AdminOperations
from node.admin.partition_views import PartitionViews
from node.admin.partitions import AdminPartitions
from node.admin.record_views import RecordViews
from node.admin.records import AdminRecords
from node.admin.subscription_views import SubscriptionViews
from node.admin.subscriptions import AdminSubscriptions
from node.admin.topics import AdminTopics
from node.consume.queue.leader.leader_link import FindQueue
from node.consume.stream.owners import PartitionOwners
from node.metadata.catalog_access import CatalogAccess
from node.metadata.partition_router import PartitionRouter
from node.metadata.service import MetadataService
from node.read.offsets import Offsets
from node.rpc.call import Call
from node.storage.disk_watch import DiskRoom
from quorumq import methods
from quorumq.channel import Method

Function = Callable[[Any, Call], Awaitable[Any]]


class AdminService:
    """One per node. `find_queue`: where this node leads it. `limits`: what GetCluster tells, by
    name."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        *,
        offsets: Offsets,
        find_queue: FindQueue,
        owners: PartitionOwners,
        disk: DiskRoom,
        limits: Mapping[str, int],
    ) -> None:
        views = PartitionViews(cluster, router)
        self._topics = AdminTopics(cluster, router, access)
        self._metadata = MetadataService(cluster, router, access)
        self._cluster = AdminCluster(cluster, router, access, disk=disk, limits=limits)
        self._operations = AdminOperations(cluster, router, access, seen=self._cluster.seen)
        self._partitions = AdminPartitions(cluster, router, access, offsets=offsets, views=views)
        self._leaders = AdminLeaders(cluster, router, access, views=views)
        self._subscriptions = AdminSubscriptions(
            access=access,
            router=router,
            offsets=offsets,
            views=SubscriptionViews(router, find_queue),
        )
        self._consumers = AdminConsumers(
            access=access, router=router, views=ConsumerViews(router, find_queue, owners)
        )
        self._records = AdminRecords(
            access=access, router=router, views=RecordViews(router, find_queue)
        )

    def functions(self) -> list[tuple[Method[Any, Any], Function]]:
        """What clients may call."""
        topics, partitions, operations = self._topics, self._partitions, self._operations
        subscriptions, consumers, records = self._subscriptions, self._consumers, self._records
        return [
            (methods.CREATE_TOPIC, topics.create_topic),
            (methods.ALTER_TOPIC, topics.alter_topic),
            (methods.DELETE_TOPIC, topics.delete_topic),
            (methods.DESCRIBE_TOPIC, partitions.describe_topic),
            (methods.LIST_TOPICS, topics.list_topics),
            (methods.CREATE_SUBSCRIPTION, subscriptions.create_subscription),
            (methods.ALTER_SUBSCRIPTION, subscriptions.alter_subscription),
            (methods.DELETE_SUBSCRIPTION, subscriptions.delete_subscription),
            (methods.DESCRIBE_SUBSCRIPTION, subscriptions.describe_subscription),
            (methods.LIST_SUBSCRIPTIONS, subscriptions.list_subscriptions),
            (methods.GET_METADATA, self._metadata.get_metadata),
            (methods.LIST_OFFSETS, partitions.list_offsets),
            (methods.GET_RECORD, partitions.get_record),
            (methods.DELETE_RECORDS, partitions.delete_records),
            (methods.LIST_PRODUCERS, partitions.list_producers),
            (methods.LIST_LEASES, consumers.list_leases),
            (methods.RELEASE_LEASES, consumers.release_leases),
            (methods.LIST_SESSIONS, consumers.list_sessions),
            (methods.KICK_SESSION, consumers.kick_session),
            (methods.SEEK, subscriptions.seek),
            (methods.PURGE, subscriptions.purge),
            (methods.BROWSE_RECORDS, records.browse_records),
            (methods.CANCEL_RECORDS, records.cancel_records),
            (methods.REDRIVE, operations.redrive),
            (methods.GET_CLUSTER, self._cluster.get_cluster),
            (methods.ADD_NODE, operations.add_node),
            (methods.DRAIN_NODE, operations.drain_node),
            (methods.REMOVE_NODE, operations.remove_node),
            (methods.MOVE_REPLICA, operations.move_replica),
            (methods.TRANSFER_LEADER, self._leaders.transfer_leader),
            (methods.RECOVER_PARTITION, operations.recover_partition),
            (methods.GET_OPERATION, operations.get_operation),
            (methods.CANCEL_OPERATION, operations.cancel_operation),
            (methods.LIST_OPERATIONS, operations.list_operations),
        ]
