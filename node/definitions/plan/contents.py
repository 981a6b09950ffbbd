"""Previews single calls, and builds the request that deletes a resource."""

from __future__ import annotations

from typing import Any

from node.base.impact_text import add_up
from node.base.rpc.provisioning_methods import PREVIEW_CALLS
from node.store.metadata.topics.model import namespace_of
from node.v1.provisioning_pb2 import PlannedCall, PreviewCallsRequest, Resource
from quorumq import Client, methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact, PreviewRemovalRequest
from quorumq.v1.queues_pb2 import DeleteQueueRequest


async def removal_impact(client: Client, **removal: Any) -> PolicyImpact:
    """Previews a call, which is given as a field of PreviewRemovalRequest."""
    request = PreviewRemovalRequest(**removal)
    return (await client.admin._call(methods.PREVIEW_REMOVAL, request)).impact


async def impact_of_call(
    client: Client, call: PlannedCall, *, fails_if_refused: bool = False
) -> PolicyImpact:
    """Raises FeatureNotEnabled if the call has a setting that needs a newer release."""
    request = PreviewCallsRequest(calls=[call], fails_if_refused=fails_if_refused)
    return (await client.routing._call(PREVIEW_CALLS, request)).impact


async def contents(client: Client, *queues: Resource) -> PolicyImpact:
    """Returns the impact of deleting all these queues."""
    previews = [await removal_impact(client, delete_queue=deletion_of(one)) for one in queues]
    impact = PolicyImpact()
    add_up(impact, [resource for preview in previews for resource in preview.resources])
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
