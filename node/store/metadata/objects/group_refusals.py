"""Refuses the requests that would disturb the members of a Kafka group."""

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.objects.group_records import active_group, stored_group
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1.groups_pb2 import STORED_GROUP_TYPE_SHARE, GroupRecord


async def refuse_active_group(
    access: CatalogAccess, topic: Topic, subscription: Subscription, *, or_share_group: bool = False
) -> None:
    """Raises RequestRefused OPERATION_CONFLICT while a group's members use the subscription. A
    share group counts only with `or_share_group`, because other consumers may share its queue."""
    is_shared = or_share_group and subscription.kind is SubscriptionKind.QUEUE
    find = _active_share_group if is_shared else active_group
    if find(access.catalog, topic, subscription) is None:
        return
    await access.fresh(Deadline(FRESH_S))  # The last member may have left a moment ago.
    if find(access.catalog, topic, subscription) is not None:
        raise RequestRefused(
            "OPERATION_CONFLICT",
            f"subscription {subscription.name} of {topic.name} is in use by the members of a Kafka"
            f" {'share' if is_shared else 'consumer'} group; stop them first",
        )


def _active_share_group(
    catalog: TopicTables, topic: Topic, queue: Subscription
) -> GroupRecord | None:
    record = stored_group(catalog, queue.name)
    if record is None or record.type != STORED_GROUP_TYPE_SHARE:
        return None
    return record if topic.name in record.active_topics else None
