"""Stores the configs that Kafka clients gave a topic, as part of its serialized settings.

They therefore change atomically with the settings, and are backed up and restored with them. Only
the Kafka adapter interprets them, except for the timestamp type, which applies to every producer.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.v1.definitions_pb2 import KafkaConfig, StoredKafkaConfigs


def kafka_configs_of(settings: bytes) -> dict[str, str]:
    return {one.name: one.value for one in StoredKafkaConfigs.FromString(settings).kafka_configs}


def uses_append_time(configs: Iterable[KafkaConfig]) -> bool:
    return any(
        one.name == "message.timestamp.type" and one.value.strip() == "LogAppendTime"
        for one in configs
    )


def with_kafka_configs(settings: bytes, configs: Iterable[KafkaConfig]) -> bytes:
    """Returns the settings with these configs in place of the stored ones."""
    others = StoredKafkaConfigs.FromString(settings)
    others.ClearField("kafka_configs")
    ordered = sorted(configs, key=lambda one: one.name)
    stored = StoredKafkaConfigs(kafka_configs=ordered)
    return others.SerializeToString() + stored.SerializeToString()
