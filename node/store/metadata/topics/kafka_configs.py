"""Stores the configs that Kafka clients gave a topic, as part of its serialized settings.

They therefore change atomically with the settings, and are backed up and restored with them. Only
the Kafka adapter interprets them, except for those that the functions here read.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from node.v1.definitions_pb2 import KafkaConfig, StoredKafkaConfigs

GROUP_LETTERS_CONFIG = "errors.deadletterqueue.group.enable"

_UNLIMITED = 2**63 - 1
_NUMBER = re.compile(r"\+?[0-9]{1,20}")


class KafkaLimits(NamedTuple):
    """Holds the limits that have no setting in `TopicConfig`."""

    timestamp_before_ms: int
    timestamp_after_ms: int
    decompressed_record_bytes: int
    compaction_lag_ms: int


def kafka_limits_of(settings: bytes) -> KafkaLimits | None:
    """Returns the limits in a topic's serialized settings, or None if it has none."""
    given = {
        name: int(text)
        for name, text in kafka_configs_of(settings).items()
        if _NUMBER.fullmatch(text)
    }
    difference_ms = given.get("message.timestamp.difference.max.ms", _UNLIMITED)
    limits = KafkaLimits(
        timestamp_before_ms=given.get("message.timestamp.before.max.ms", difference_ms),
        timestamp_after_ms=given.get("message.timestamp.after.max.ms", difference_ms),
        decompressed_record_bytes=given.get("max.decompressed.message.bytes", _UNLIMITED),
        compaction_lag_ms=given.get("max.compaction.lag.ms", _UNLIMITED),
    )
    return limits if min(limits) < _UNLIMITED else None


def kafka_configs_of(settings: bytes) -> dict[str, str]:
    return {
        config.name: config.value
        for config in StoredKafkaConfigs.FromString(settings).kafka_configs
    }


def takes_group_letters(settings: bytes) -> bool:
    """Returns whether the topic may be the dead-letter topic of a share group."""
    return kafka_configs_of(settings).get(GROUP_LETTERS_CONFIG, "").strip().lower() != "false"


def uses_append_time(configs: Iterable[KafkaConfig]) -> bool:
    return any(
        config.name == "message.timestamp.type" and config.value.strip() == "LogAppendTime"
        for config in configs
    )


def with_kafka_configs(settings: bytes, configs: Iterable[KafkaConfig]) -> bytes:
    """Returns the settings with these configs in place of the stored ones."""
    others = StoredKafkaConfigs.FromString(settings)  # keeps the rest as unknown fields
    others.ClearField("kafka_configs")
    ordered = sorted(configs, key=lambda config: config.name)
    stored = StoredKafkaConfigs(kafka_configs=ordered)
    return others.SerializeToString() + stored.SerializeToString()
