"""Adds the members of Kafka groups to a node's sample of the partitions that it leads."""

from __future__ import annotations

from collections.abc import Iterable

from node.base.work.runners import PacedItems
from node.delivery.kafka_groups.records import local_readers
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import GROUPS_TOPIC, Topic
from node.v1 import monitoring_pb2 as own

_GROUPS_PER_TURN = 50


async def add_group_members(
    router: PartitionRouter, sample: own.LeaderSample, topics: Iterable[Topic]
) -> None:
    """The shares that it adds have no partitions, so they contribute nothing but owners."""
    if (internal := router.catalog.internal_topic(GROUPS_TOPIC)) is None:
        return
    numbers = {topic.name: topic.number for topic in topics}
    shares: dict[str, own.TopicShare] = {}
    for local in filter(None, map(router.led_here, internal.group_ids)):
        async for key, readers in PacedItems(local_readers(local), _GROUPS_PER_TURN):
            for name in filter(numbers.__contains__, readers):
                if (row := router.catalog.subscription_by_name(numbers[name], key)) is not None:
                    if name not in shares:
                        shares[name] = sample.topics.add(number=numbers[name])
                    shares[name].subscriptions.add(number=row.number, owners=readers[name])
