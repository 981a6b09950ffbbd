"""Counts the messages of resources, and builds the request that deletes one."""

from __future__ import annotations

from typing import Any

from node.base.impact_text import add_up
from node.store.metadata.topics.model import namespace_of
from node.v1.provisioning_pb2 import Resource
from quorumq import Client, methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact, PreviewRemovalRequest, ResourceImpact
from quorumq.v1.queues_pb2 import DeleteQueueRequest


async def contents(client: Client, *resources: Resource) -> PolicyImpact:
    """Returns the impact of deleting the resources."""
    counted = [await _count_messages(client, one) for one in resources]
    affected = [one for one in counted if one.deleted_messages or one.is_incomplete]
    impact = PolicyImpact()
    add_up(impact, affected)
    return impact


async def deletion_impact(client: Client, value: Resource, **removal: Any) -> PolicyImpact:
    """Returns the contents of a resource with the consent for its deletion, which is given as a
    field of PreviewRemovalRequest."""
    response = await client.admin._call(methods.PREVIEW_REMOVAL, PreviewRemovalRequest(**removal))
    previewed = response.impact
    # This count has the sizes, and the history in the topic that a queue takes along.
    impact = await contents(client, value)
    if previewed.deleted_messages > impact.deleted_messages or previewed.incomplete_resources:
        return previewed
    impact.consent = previewed.consent
    impact.unlimited_consent = previewed.unlimited_consent
    return impact


async def _count_messages(client: Client, value: Resource) -> ResourceImpact:
    call = client.admin._call
    impact = ResourceImpact(queue=value.queue, topic=value.topic, subscription=value.subscription)
    keeps_history = value.HasField("storage") and not value.storage.retention_consumed
    if keeps_history or not value.subscription or value.delivery.declared.stream:
        topic = await call(methods.DESCRIBE_TOPIC, pb.DescribeTopicRequest(name=value.topic))
        for stored in topic.partitions:
            impact.deleted_messages += stored.record_count
            impact.deleted_bytes += stored.stored_bytes
            impact.is_incomplete |= stored.HasField("error") or stored.open_transaction_count > 0
        return impact
    request = pb.DescribeSubscriptionRequest(topic=value.topic, name=value.subscription)
    for one in (await call(methods.DESCRIBE_SUBSCRIPTION, request)).partitions:
        impact.deleted_messages += one.backlog_records + one.leased_records
        impact.deleted_messages += one.dead_lettering_records
        impact.is_incomplete |= one.HasField("error") or one.HasField("blocking_transaction")
    return impact


def deletion_of(
    value: Resource,
) -> DeleteQueueRequest | pb.DeleteSubscriptionRequest | pb.DeleteTopicRequest:
    if value.queue:
        return DeleteQueueRequest(name=value.queue, namespace=namespace_of(value.topic))
    if value.subscription:
        return pb.DeleteSubscriptionRequest(
            topic=value.topic, name=value.subscription, subscription_id=value.id
        )
    return pb.DeleteTopicRequest(name=value.topic, topic_id=value.id)
