"""Administers topics and their configs with confluent-kafka."""

from __future__ import annotations

import pytest
from confluent_kafka import KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, OffsetSpec

from tests.kafka.confluent import result
from tests.kafka.waiting import PATIENCE_S, until


def test_the_cluster_has_three_brokers(cluster, kafka) -> None:
    described = kafka.admin.describe_cluster().result(PATIENCE_S)
    brokers = {node.id: f"{node.host}:{node.port}" for node in described.nodes}
    assert brokers == {node_id: node.kafka_endpoint for node_id, node in cluster.nodes.items()}
    assert described.controller.id in brokers


def test_a_topic_is_created_described_and_deleted(kafka, name) -> None:
    kafka.create(name, 3)
    with pytest.raises(KafkaException, match="TOPIC_ALREADY_EXISTS"):
        kafka.create(name, 3)
    topic = result(kafka.admin.describe_topics(TopicCollection([name])))
    assert [sorted(node.id for node in p.replicas) for p in topic.partitions] == [[1, 2, 3]] * 3
    kafka.send(name, [{"value": b"x", "partition": 2}] * 5)
    latest = kafka.admin.list_offsets({TopicPartition(name, 2): OffsetSpec.latest()})
    assert result(latest).offset == 5
    result(kafka.admin.delete_topics([name]))
    until(lambda: name not in kafka.admin.list_topics(timeout=PATIENCE_S).topics)


async def test_configs_are_the_settings_of_the_native_topic(kafka, client, name) -> None:
    def described() -> dict[str, str]:
        entries = result(kafka.admin.describe_configs([ConfigResource("topic", name)]))
        return {key: entries[key].value for key in ("retention.ms", "cleanup.policy")}

    kafka.create(name, config={"retention.ms": "3600000"})
    assert described() == {"retention.ms": "3600000", "cleanup.policy": "delete"}
    entry = ConfigEntry("retention.ms", "7200000", incremental_operation=AlterConfigOpType.SET)
    change = ConfigResource("topic", name, incremental_configs=[entry])
    result(kafka.admin.incremental_alter_configs([change]))
    assert (await client.admin.describe_topic(name)).topic.config.retention_ms == 7_200_000
    await client.admin.alter_topic(name, compaction=True)
    until(described, lambda found: "compact" in found["cleanup.policy"])
