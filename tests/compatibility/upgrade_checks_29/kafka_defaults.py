"""Kafka's defaults are recognized in the topics and groups that the old release has stored.

They act only after seven days, so this check reads the catalog. The simulations in
`kafka/test_default_retention.py` and `groups/test_stale_groups.py` test their effects.
"""

import asyncio

from confluent_kafka import TopicPartition

from cluster.controller.model import Counters
from node.cli.backup.calls import BackupCalls
from node.delivery.kafka_groups.idle_offsets import has_default_expiry
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.topics.topic_settings import KAFKA_RETENTION_MS, settings_of
from tests.kafka.confluent import ConfluentClients

GROUP = "sleeping"
CONFIGS = {
    "retention-default": {},
    "retention-resized": {"max.message.bytes": "5000"},
    "retention-chosen": {"retention.ms": str(KAFKA_RETENTION_MS)},
}


async def _catalog(client):
    cluster = await BackupCalls(client).catalog(("topics", "subscriptions", "objects"))
    rows = [*cluster.rows.topics, *cluster.rows.subscriptions, *cluster.rows.objects]
    catalog = TopicCatalog()
    catalog.restore(
        [Counters(machine_version=cluster.machine_version), *map(CATALOG_CODEC.row_of, rows)]
    )
    return catalog


async def check(cluster, client):
    def create_and_commit():
        with ConfluentClients(cluster.kafka_bootstrap) as kafka:
            for name, config in CONFIGS.items():
                kafka.create(name, config=config)
                kafka.send_numbers(name, 0, 3)
            offsets = [TopicPartition(name, 0, 1) for name in CONFIGS]
            kafka.consumer(GROUP).commit(offsets=offsets, asynchronous=False)

    def committed():
        with ConfluentClients(cluster.kafka_bootstrap) as kafka:
            partitions = [TopicPartition(name, 0) for name in CONFIGS]
            return [one.offset for one in kafka.consumer(GROUP).committed(partitions, 60)]

    await asyncio.to_thread(create_and_commit)
    await client.admin.alter_subscription("retention-chosen", GROUP, idle_expiry_ms=86_400_000)
    yield
    assert await asyncio.to_thread(committed) == [1, 1, 1]
    catalog = await _catalog(client)
    for name in CONFIGS:
        topic = catalog.topic_by_name(f"default/{name}")
        (offsets,) = catalog.subscriptions_of(topic.number)
        is_default = name != "retention-chosen"
        assert settings_of(topic).retention_keeps_backlog == is_default
        assert has_default_expiry(catalog, topic, offsets) == is_default
