"""Refuses what would have no effect on a stream subscription that is not read through Consume.

A Kafka group only keeps its offsets there. Its members fetch without naming the group, and report
no failures. An MQTT mapping obeys a pause, but reads every record and reports no failures either.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request
from node.base.rpc.fan_out import ask_each
from node.delivery.subscriptions.views import SubscriptionViews
from node.store.metadata.objects.group_records import using_group
from node.store.metadata.objects.model import MQTT_OUTBOUND_KIND
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.delivery_controls import PAUSE_FIELDS
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.subscription_settings import FAILURE_FIELDS, bad_config
from quorumq.v1 import admin_pb2 as pb


class _Reader(Enum):
    KAFKA_GROUP = "a Kafka consumer group"
    MQTT_MAPPING = "an MQTT mapping"


@dataclass(eq=False)
class OtherReaders:
    """Its methods raise RequestRefused, also if they need a leader that does not answer."""

    router: PartitionRouter
    views: SubscriptionViews

    async def check_settings(
        self, topic: Topic, row: Subscription, config: pb.SubscriptionConfig, deadline: Deadline
    ) -> None:
        """Checks the settings that `config` turns on or changes."""
        current = pb.SubscriptionConfig.FromString(row.settings)
        given = (name for name in (*FAILURE_FIELDS, *PAUSE_FIELDS) if getattr(config, name))
        changed = [name for name in given if getattr(config, name) != getattr(current, name)]
        if not changed or (reader := await self._reader_of(topic, row, deadline)) is None:
            return
        owner = f"{row.name} belongs to {reader.value}"
        for name in changed:
            if name in FAILURE_FIELDS:
                raise bad_config(f"config.{name}", f"{owner}, which reports no failed attempts")
            if reader is _Reader.KAFKA_GROUP:
                text = f"{owner}, whose fetches name no group and cannot be paused. Stop it instead"
                raise bad_config(f"config.{name}", text)

    async def check_cancellation(self, topic: Topic, row: Subscription, deadline: Deadline) -> None:
        if (reader := await self._reader_of(topic, row, deadline)) is not None:
            text = f"{row.name} belongs to {reader.value}, which cannot skip single records"
            raise bad_request("subscription", f"{text}. Move it past the record with a seek")

    async def _reader_of(
        self, topic: Topic, row: Subscription, deadline: Deadline
    ) -> _Reader | None:
        """Native consumers can take over the offsets of a group, whose record then remains."""
        catalog = self.router.catalog
        for stored in catalog.objects_of_topic(topic.topic_id):
            if stored.kind == MQTT_OUTBOUND_KIND and stored.subscription_id == row.subscription_id:
                return _Reader.MQTT_MAPPING
        if using_group(catalog, topic, row) is None:
            return None
        request = pb.DescribeSubscriptionRequest(name=row.subscription_id)
        partitions = await ask_each(
            topic.group_ids,
            lambda group_id: self.router.ask(group_id, self.views.describe, request, deadline),
        )
        has_native_consumer = any(one.session_id for one in partitions)
        return None if has_native_consumer else _Reader.KAFKA_GROUP
