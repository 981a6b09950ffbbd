"""Lists the administrative calls, each with the permission that it needs."""

from __future__ import annotations

from node.admin.service import AdminService
from node.api.admission import AccessRule, Admission
from node.auth.permissions import Action

_DESCRIBE_CLUSTER = AccessRule(Action.DESCRIBE, None)
_DESCRIBE_TOPIC = AccessRule(Action.DESCRIBE)
_DESCRIBE_SUBSCRIPTION = AccessRule(Action.DESCRIBE, "topic", "subscription")
_ADMIN_CLUSTER = AccessRule(Action.ADMIN, None)
_ADMIN_TOPIC = AccessRule(Action.ADMIN)
_ADMIN_SUBSCRIPTION = AccessRule(Action.ADMIN, "topic", "subscription")
_DEFINE_TOPIC = AccessRule(Action.ADMIN, "name")
_DEFINE_SUBSCRIPTION = AccessRule(Action.ADMIN, "topic", "name")
_DEAD_LETTER_TARGET = AccessRule(Action.PRODUCE, "config.dead_letter_topic", is_optional=True)


class AdminApi:
    """Offers each RPC of admin.proto as `await api.admin.rpc_name(request, context)`."""

    def __init__(self, service: AdminService, admission: Admission) -> None:
        call = admission.unary
        topics, partitions, operations = service.topics, service.partitions, service.operations
        subscriptions, consumers = service.subscriptions, service.consumers
        self.create_topic = call(topics.create_topic, _DEFINE_TOPIC)
        self.alter_topic = call(topics.alter_topic, _DEFINE_TOPIC)
        self.delete_topic = call(topics.delete_topic, _DEFINE_TOPIC)
        self.describe_topic = call(partitions.describe_topic, AccessRule(Action.DESCRIBE, "name"))
        self.list_topics = call(topics.list_topics, _DESCRIBE_CLUSTER)
        self.create_subscription = call(
            subscriptions.create_subscription, _DEFINE_SUBSCRIPTION, _DEAD_LETTER_TARGET
        )
        self.alter_subscription = call(
            subscriptions.alter_subscription, _DEFINE_SUBSCRIPTION, _DEAD_LETTER_TARGET
        )
        self.delete_subscription = call(subscriptions.delete_subscription, _DEFINE_SUBSCRIPTION)
        self.describe_subscription = call(
            subscriptions.describe_subscription, AccessRule(Action.DESCRIBE, "topic", "name")
        )
        self.list_subscriptions = call(subscriptions.list_subscriptions, _DESCRIBE_TOPIC)
        self.get_metadata = call(
            service.metadata.get_metadata, AccessRule(Action.DESCRIBE, "topics")
        )
        self.list_offsets = call(partitions.list_offsets, _DESCRIBE_TOPIC)
        self.get_record = call(partitions.get_record, AccessRule(Action.CONSUME))
        self.delete_records = call(partitions.delete_records, _ADMIN_TOPIC)
        self.list_producers = call(partitions.list_producers, _DESCRIBE_TOPIC)
        self.list_leases = call(consumers.list_leases, _DESCRIBE_SUBSCRIPTION)
        self.release_leases = call(consumers.release_leases, _ADMIN_SUBSCRIPTION)
        self.list_sessions = call(consumers.list_sessions, _DESCRIBE_SUBSCRIPTION)
        self.kick_session = call(consumers.kick_session, _ADMIN_SUBSCRIPTION)
        self.seek = call(subscriptions.seek, _ADMIN_SUBSCRIPTION)
        self.purge = call(subscriptions.purge, _ADMIN_SUBSCRIPTION)
        self.browse_records = call(
            service.records.browse_records, AccessRule(Action.CONSUME, "topic", "subscription")
        )
        self.cancel_records = call(service.records.cancel_records, _ADMIN_SUBSCRIPTION)
        self.redrive = call(
            operations.redrive,
            AccessRule(Action.ADMIN, "dead_letter_topic"),
            AccessRule(Action.ADMIN, "source_topic", "source_subscription"),
        )
        self.get_cluster = call(service.cluster.get_cluster, _DESCRIBE_CLUSTER)
        self.add_node = call(operations.add_node, _ADMIN_CLUSTER)
        self.drain_node = call(operations.drain_node, _ADMIN_CLUSTER)
        self.remove_node = call(operations.remove_node, _ADMIN_CLUSTER)
        self.move_replica = call(operations.move_replica, _ADMIN_TOPIC)
        self.transfer_leader = call(service.leaders.transfer_leader, _ADMIN_TOPIC)
        self.recover_partition = call(operations.recover_partition, _ADMIN_TOPIC)
        self.get_operation = call(operations.get_operation, _DESCRIBE_CLUSTER)
        self.cancel_operation = call(operations.cancel_operation, _ADMIN_CLUSTER)
        self.list_operations = call(operations.list_operations, _DESCRIBE_CLUSTER)
