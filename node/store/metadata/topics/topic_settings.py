"""Validates and interprets the settings of a topic (`TopicConfig`).

The catalog stores only the explicit fields, serialized. This module adds the defaults, and derives
the settings for ingest, for the partition state machines and for retention.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from functools import lru_cache

from cluster.controller.model import REPLICATION_FACTOR_MAX
from node.base.records.ingest import BYTES_LIMIT, FEATURE_LEVELS, BatchLimits, features_at
from node.partition import commands
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.topics.kafka_configs import (
    KafkaLimits,
    kafka_configs_of,
    kafka_limits_of,
    uses_append_time,
)
from node.store.metadata.topics.model import PARTITIONS_PER_TOPIC_MAX, Topic
from node.v1.definitions_pb2 import StoredKafkaConfigs, StoredRedisKey
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.policies_pb2 import PolicySettings

FEATURE_LEVEL = len(FEATURE_LEVELS)  # the highest that this node supports

RETENTION_BYTES_MIN = 1_048_576
_YEAR_MS = 31_536_000_000

# For each field: the minimum, the maximum, and whether 0 is also allowed, to mean "no limit".
_RANGES: dict[str, tuple[int, int, bool]] = {
    "partitions": (1, PARTITIONS_PER_TOPIC_MAX, False),
    "replication_factor": (1, REPLICATION_FACTOR_MAX, False),
    "retention_bytes": (RETENTION_BYTES_MIN, 2**53 - 1, True),
    "retention_ms": (1_000, 2**53 - 1, True),
    "record_bytes_max": (1, BYTES_LIMIT, False),
    "batch_bytes_max": (1, BYTES_LIMIT, False),
    "dedup_window_count": (0, 10_000_000, False),
    "dedup_overflow": (1, 2, True),
    "dedup_window_ms": (1_000, 604_800_000, True),
    "producer_expiry_ms": (3_600_000, _YEAR_MS, False),
    "retention_consumed": (0, 1, False),
    "retention_keeps_backlog": (0, 1, False),
    "feature_level": (1, 1, False),  # The maximum is the level that all nodes support.
    "compaction": (0, 1, False),
    "compaction_lag_ms": (0, 2**53 - 1, False),
    "tombstone_retention_ms": (0, 2**53 - 1, False),
    "placement": (1, 2, True),
    "local_retention_bytes": (1, 2**53 - 1, True),
    "local_retention_ms": (1, 2**53 - 1, True),
    "key_hash": (pb.KEY_HASH_QUORUMQ, pb.KEY_HASH_CRC32, True),
    "protected": (0, 1, False),
}
_LIMITS = BatchLimits()
_MACHINE = commands.Settings()
_DEFAULTS: dict[str, int] = {
    "partitions": 1,
    "retention_bytes": 0,
    "retention_ms": 0,
    "local_retention_bytes": 0,
    "local_retention_ms": 0,
    "retention_consumed": False,
    "record_bytes_max": _LIMITS.record_bytes_max,
    "dedup_window_count": _MACHINE.dedup_window_count,
    "dedup_overflow": _MACHINE.dedup_overflow,
    "dedup_window_ms": _MACHINE.dedup_window_ms,
    "producer_expiry_ms": _MACHINE.producer_expiry_ms,
    "feature_level": 1,
    "compaction": False,
    "compaction_lag_ms": 0,
    "tombstone_retention_ms": commands.DAY_MS,
}
FIELDS = tuple(_RANGES)
TIERING_FIELDS = ("local_retention_bytes", "local_retention_ms")
KAFKA_RETENTION_MS = 7 * commands.DAY_MS
KAFKA_RECORD_BYTES = 1_048_588
# MQTT sessions and shared subscriptions of earlier releases store this limit, which nobody chose.
_FORMER_MQTT_BYTES = 1 << 30
MQTT_DEDUP_IDS_MAX = 2_000
# A session's copy of the largest message also has its MQTT topic, a dedup id and delivery options.
_MQTT_ADDED_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class TopicSettings:
    """Holds the effective settings of a topic. A limit of 0 means no limit."""

    limits: BatchLimits
    machine: commands.Settings
    retention_bytes: int
    retention_ms: int
    retention_consumed: bool
    retention_keeps_backlog: bool
    compaction: bool
    compaction_lag_ms: int
    tombstone_retention_ms: int
    local_retention_bytes: int
    local_retention_ms: int
    uses_append_time: bool = False
    key_hash: pb.KeyHash = pb.KEY_HASH_UNSPECIFIED
    kafka_limits: KafkaLimits | None = None
    # `retention_keeps_backlog` is not set, but holds because nobody has chosen `retention_ms`.
    has_default_retention: bool = False

    @property
    def is_set_to_keep_backlog(self) -> bool:
        return self.retention_keeps_backlog and not self.has_default_retention


def is_created_by_kafka(config: pb.TopicConfig) -> bool:
    """Recognizes the topic by Kafka's size limits, since it stores only the given configs."""
    return config.batch_bytes_max == BYTES_LIMIT or config.record_bytes_max == KAFKA_RECORD_BYTES


def has_default_sizes(config: pb.TopicConfig) -> bool:
    """Returns whether nobody has chosen the limits on the size of records and batches."""
    has_default_batches = config.batch_bytes_max in (0, BYTES_LIMIT)
    return has_default_batches and config.record_bytes_max in (0, KAFKA_RECORD_BYTES)


def has_kafka_retention(config: pb.TopicConfig, kafka_configs: Container[str]) -> bool:
    """Returns whether `retention_ms` is the default of a topic that a Kafka client has created."""
    if config.retention_ms != KAFKA_RETENTION_MS or "retention.ms" in kafka_configs:
        return False
    return is_created_by_kafka(config)


def asks_for_tiering(config: pb.TopicConfig | PolicySettings) -> bool:
    return bool(config.local_retention_bytes or config.local_retention_ms)


def feature_level_of(catalog: MirrorTables) -> int:
    """Returns the highest level that all nodes support. Every node supports level 1."""
    return max(1, catalog.counters.feature_level)


def violations(config: pb.TopicConfig, *, feature_level_max: int) -> list[tuple[str, str]]:
    """Returns the name and a description of each invalid field."""
    problems = []
    for name, (least, most, or_zero) in _RANGES.items():
        if not config.HasField(name):
            continue
        value = getattr(config, name)
        if name == "feature_level":
            most = feature_level_max
        if not (least <= value <= most or (or_zero and value == 0)):
            zero = ", or 0" if or_zero else ""
            problems.append((f"config.{name}", f"{value} is not within {least} to {most}{zero}"))
    full = with_defaults(config)
    if not problems and full.batch_bytes_max < full.record_bytes_max:
        why = f"{full.batch_bytes_max} is below record_bytes_max {full.record_bytes_max}"
        problems.append(("config.batch_bytes_max", why))
    is_refusing = full.dedup_overflow == pb.DEDUP_OVERFLOW_REFUSE and full.dedup_window_count
    if is_refusing and not full.dedup_window_ms:
        why = "must be set with DEDUP_OVERFLOW_REFUSE, or a full window takes no new id ever again"
        problems.append(("config.dedup_window_ms", why))
    return problems or _tiering_violations(config)


def _tiering_violations(config: pb.TopicConfig) -> list[tuple[str, str]]:
    problems = []
    for name in TIERING_FIELDS:
        total_name = name.removeprefix("local_")
        local = getattr(config, name)
        total = getattr(config, total_name)
        if local and config.compaction:
            problems.append((f"config.{name}", "a topic cannot be both tiered and compacted"))
        elif local > total > 0:
            why = f"{local} is above {total_name} {total}, which includes the local records"
            problems.append((f"config.{name}", why))
    return problems


def own_config(settings: bytes) -> pb.TopicConfig:
    """Parses stored settings, without the size limit that MQTT's queues once had by default."""
    config = pb.TopicConfig.FromString(settings)
    if _is_mqtt_queue(config) and config.retention_bytes == _FORMER_MQTT_BYTES:
        config.ClearField("retention_bytes")
    return config


def _is_mqtt_queue(config: pb.TopicConfig) -> bool:
    """Recognizes the storage of a session or a shared subscription."""
    has_mqtt_window = config.dedup_window_count == MQTT_DEDUP_IDS_MAX and not config.dedup_window_ms
    return has_mqtt_window and config.retention_consumed


def with_defaults(config: pb.TopicConfig) -> pb.TopicConfig:
    """Returns a copy with all fields set, except the cluster-dependent `replication_factor`."""
    full = pb.TopicConfig()
    full.CopyFrom(config)
    full.DiscardUnknownFields()  # The stored Kafka configs are not part of the public message.
    if not full.dedup_overflow:
        full.ClearField("dedup_overflow")  # UNSPECIFIED is the default too
    for name, value in _DEFAULTS.items():
        if not full.HasField(name):
            setattr(full, name, value)
    if not full.HasField("batch_bytes_max"):
        full.batch_bytes_max = max(_LIMITS.batch_bytes_max, full.record_bytes_max)
    return full


@lru_cache(maxsize=1024)
def parse(settings: bytes, version: int) -> TopicSettings:
    """Parses the stored settings of a topic."""
    # Many topics differ only in their Redis key, so removing it lets them share a cached result.
    stored = StoredRedisKey.FromString(settings)  # It keeps the other fields.
    stored.ClearField("redis_key")
    return _parse_common(stored.SerializeToString(), version)


@lru_cache(maxsize=64)
def _parse_common(settings: bytes, version: int) -> TopicSettings:
    config = with_defaults(own_config(settings))
    is_kafka_default = has_kafka_retention(config, kafka_configs_of(settings))
    has_default_retention = is_kafka_default and not config.HasField("retention_keeps_backlog")
    takes_any_message = _is_mqtt_queue(config) and config.record_bytes_max == BYTES_LIMIT
    added_bytes = _MQTT_ADDED_BYTES if takes_any_message else 0
    return TopicSettings(
        limits=BatchLimits(
            config.record_bytes_max + added_bytes,
            config.batch_bytes_max + added_bytes,
            features_at(config.feature_level),
            requires_keys=config.compaction,
            # Kafka's topics have this batch limit, and Kafka limits a batch only as it was sent.
            exempts_compressed=config.batch_bytes_max == BYTES_LIMIT,
        ),
        machine=commands.Settings(
            version,
            config.dedup_window_count,
            commands.DedupOverflow(config.dedup_overflow),
            config.dedup_window_ms,
            config.producer_expiry_ms,
        ),
        retention_bytes=config.retention_bytes,
        retention_ms=config.retention_ms,
        retention_consumed=config.retention_consumed,
        retention_keeps_backlog=config.retention_keeps_backlog or has_default_retention,
        compaction=config.compaction,
        compaction_lag_ms=config.compaction_lag_ms,
        tombstone_retention_ms=config.tombstone_retention_ms,
        local_retention_bytes=config.local_retention_bytes,
        local_retention_ms=config.local_retention_ms,
        uses_append_time=uses_append_time(StoredKafkaConfigs.FromString(settings).kafka_configs),
        key_hash=config.key_hash,
        kafka_limits=kafka_limits_of(settings),
        has_default_retention=has_default_retention,
    )


def settings_of(topic: Topic) -> TopicSettings:
    return parse(topic.settings, topic.settings_version)


def settings_of_number(catalog: MirrorTables, number: int) -> TopicSettings | None:
    """Returns a topic's settings, or None if it is deleted, read-only or being restored."""
    topic = catalog.topic(number)
    return None if topic is None or catalog.is_passive(number) else settings_of(topic)
