"""Describes a node in terms of Kafka's broker configs, none of which can be changed."""

from __future__ import annotations

from node.base.config import NodeConfig
from node.protocols.kafka.admin.config_types import (
    DEFAULTS,
    TOPIC_CONFIGS,
    ConfigSource,
    ConfigType,
    ShownConfig,
    integer,
)
from node.protocols.kafka.errors import KafkaCode, KafkaRefused

# kafka-reassign-partitions sets and deletes these, and fails if it cannot.
_THROTTLES = (
    "follower.replication.throttled.rate",
    "leader.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
)
_RATE = integer(None, 0)
# Each of these broker configs is the default of a topic config.
_TOPIC_DEFAULTS = {
    "compression.type": "compression.type",
    "log.cleaner.delete.retention.ms": "delete.retention.ms",
    "log.cleaner.min.compaction.lag.ms": "min.compaction.lag.ms",
    "log.cleanup.policy": "cleanup.policy",
    "log.local.retention.bytes": "local.retention.bytes",
    "log.local.retention.ms": "local.retention.ms",
    "log.message.timestamp.type": "message.timestamp.type",
    "log.retention.bytes": "retention.bytes",
    "log.retention.ms": "retention.ms",
    "log.roll.ms": "segment.ms",
    "log.segment.bytes": "segment.bytes",
    "message.max.bytes": "max.message.bytes",
    "unclean.leader.election.enable": "unclean.leader.election.enable",
}


def broker_configs(config: NodeConfig, default_factor: int) -> list[ShownConfig]:
    """Returns the configs sorted by name."""
    settings = {
        "auto.create.topics.enable": config.kafka_auto_create_topics,
        "broker.id": config.node_id,
        "connections.max.idle.ms": config.kafka_idle_ms,
        "max.connections": config.kafka_connections_max,
        "node.id": config.node_id,
        "num.partitions": config.kafka_default_partitions,
        "remote.log.storage.system.enable": bool(config.remote_store),
    }
    fixed = {
        "auto.leader.rebalance.enable": True,
        "default.replication.factor": default_factor,
        "delete.topic.enable": True,
        "min.insync.replicas": default_factor // 2 + 1,
    }
    shown = [_shown(name, value, ConfigSource.NODE_SETTING) for name, value in settings.items()]
    shown += (_shown(name, value, ConfigSource.DEFAULT) for name, value in fixed.items())
    for name, of_topic in _TOPIC_DEFAULTS.items():
        shown.append(ShownConfig(name, DEFAULTS[of_topic], TOPIC_CONFIGS[of_topic].type))
    if config.zone:
        rack = ShownConfig("broker.rack", config.zone, ConfigType.STRING, ConfigSource.NODE_SETTING)
        shown.append(rack)
    return sorted(shown)


def check_broker_change(name: str, value: str | None) -> None:
    """Accepts a replication throttle, which has no effect, and the removal of an override, of which
    there are none. Raises KafkaRefused for any other change."""
    if value is None:
        return
    if name not in _THROTTLES:
        text = (
            f"the broker config {name[:200]} cannot be changed: set a config on each topic, or"
            " change the settings of the quorumq node and restart it"
        )
        raise KafkaRefused(KafkaCode.INVALID_REQUEST, text)
    _RATE.checked(name, value)


def _shown(name: str, value: int, source: ConfigSource) -> ShownConfig:
    number = ConfigType.LONG if name.endswith(".ms") else ConfigType.INT
    kind = ConfigType.BOOLEAN if isinstance(value, bool) else number
    return ShownConfig(name, str(value).lower(), kind, source)
