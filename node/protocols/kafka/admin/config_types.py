"""Lists the topic configs of Kafka 4.4 with their types and defaults, and validates values.

Where releases of Kafka differ, the range is the widest one, so that existing definitions work.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from node.protocols.kafka.errors import KafkaCode, KafkaRefused

INT_MAX = 2**31 - 1
LONG_MAX = 2**63 - 1
POLICY = "cleanup.policy"
MESSAGE_BYTES = "max.message.bytes"
# The field of `pb.TopicConfig` for each config that is a plain number.
NUMBER_FIELDS = {
    "retention.ms": "retention_ms",
    "retention.bytes": "retention_bytes",
    "delete.retention.ms": "tombstone_retention_ms",
    "min.compaction.lag.ms": "compaction_lag_ms",
    MESSAGE_BYTES: "record_bytes_max",
}
ENABLE = "remote.storage.enable"
LOCAL_FIELDS = {
    "local.retention.bytes": "local_retention_bytes",
    "local.retention.ms": "local_retention_ms",
}
# These configs are other names for settings of the topic.
NATIVE_SETTINGS = {
    POLICY: "compaction",
    ENABLE: "local_retention_ms",
    **NUMBER_FIELDS,
    **LOCAL_FIELDS,
}
_INTEGER = re.compile(r"[+-]?[0-9]{1,19}")
_DECIMAL = re.compile(
    r"[+-]?(?:[0-9]{1,30}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})(?:[eE][+-]?[0-9]{1,3})?"
)
_REPLICA = re.compile(r"[0-9]{1,10}:[0-9]{1,10}")


class ConfigType(IntEnum):
    """Numbers the types as DescribeConfigs does."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class ConfigSource(IntEnum):
    """Numbers the origins of a value as DescribeConfigs does."""

    TOPIC = 1
    POLICY = 3  # To Kafka, this is a dynamic default of the whole cluster.
    NODE_SETTING = 4
    DEFAULT = 5
    GROUP = 8


class ShownConfig(NamedTuple):
    """Holds one config as DescribeConfigs reports it."""

    name: str
    value: str
    type: ConfigType
    source: ConfigSource = ConfigSource.DEFAULT


class ConfigDefinition(NamedTuple):
    """Describes one config. One without a default is reported only if it was set."""

    type: ConfigType
    default: str | None
    accepts: Callable[[str], bool]
    expected: str

    def checked(self, name: str, value: str) -> str:
        """Returns the value without surrounding spaces. Raises KafkaRefused."""
        if not self.accepts(value.strip()):
            raise invalid_config(f"{name} must be {self.expected}, not {value[:200]!r}")
        return value.strip()


def invalid_config(message: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.INVALID_CONFIG, message)


def list_items(value: str) -> list[str]:
    return [item.strip() for item in value.split(",")] if value.strip() else []


def integer(default: int | None, least: int, most: int = LONG_MAX) -> ConfigDefinition:
    return ConfigDefinition(
        ConfigType.INT if most <= INT_MAX else ConfigType.LONG,
        None if default is None else str(default),
        lambda value: bool(_INTEGER.fullmatch(value)) and least <= int(value) <= most,
        f"an integer from {least} to {most}",
    )


def boolean(default: str | None = "false") -> ConfigDefinition:
    return ConfigDefinition(
        ConfigType.BOOLEAN, default, lambda v: v.lower() in ("true", "false"), "true or false"
    )


def choice(default: str, *others: str) -> ConfigDefinition:
    choices = (default, *others)
    return ConfigDefinition(ConfigType.STRING, default, choices.__contains__, " or ".join(choices))


_POLICIES = ConfigDefinition(
    ConfigType.LIST,
    "delete",
    lambda value: all(item in ("compact", "delete") for item in list_items(value)),
    "compact, delete, both or empty",
)
_REPLICAS = ConfigDefinition(
    ConfigType.LIST,
    "",
    lambda value: value == "*" or all(_REPLICA.fullmatch(one) for one in list_items(value) if one),
    "* or a list of PARTITION:BROKER",
)
_RATIO = ConfigDefinition(
    ConfigType.DOUBLE,
    "0.5",
    lambda value: bool(_DECIMAL.fullmatch(value)) and 0 <= float(value) <= 1,
    "a number from 0 to 1",
)

TOPIC_CONFIGS: dict[str, ConfigDefinition] = {
    POLICY: _POLICIES,
    "compression.gzip.level": integer(-1, -1, 9),
    "compression.lz4.level": integer(9, 1, 17),
    "compression.type": choice("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"),
    "compression.zstd.level": integer(3, -131_072, 22),
    "delete.retention.ms": integer(86_400_000, 0),
    # Kafka's default is false, which would stop the dead letters of existing share groups.
    "errors.deadletterqueue.group.enable": boolean("true"),
    "file.delete.delay.ms": integer(60_000, 0),
    "flush.messages": integer(LONG_MAX, 0),
    "flush.ms": integer(LONG_MAX, 0),
    "follower.replication.throttled.replicas": _REPLICAS,
    "index.interval.bytes": integer(4_096, 0, INT_MAX),
    "internal.segment.bytes": integer(None, -INT_MAX - 1, INT_MAX),
    "leader.replication.throttled.replicas": _REPLICAS,
    "local.retention.bytes": integer(-2, -2),
    "local.retention.ms": integer(-2, -2),
    "max.compaction.lag.ms": integer(LONG_MAX, 1),
    "max.decompressed.message.bytes": integer(INT_MAX - 8, 1, INT_MAX - 8),
    "max.message.bytes": integer(1_048_588, 0, INT_MAX),
    # Kafka's default is one hour, which would refuse records that earlier releases have accepted.
    "message.timestamp.after.max.ms": integer(LONG_MAX, 0),
    "message.timestamp.before.max.ms": integer(LONG_MAX, 0),
    "message.timestamp.type": choice("CreateTime", "LogAppendTime"),
    "min.cleanable.dirty.ratio": _RATIO,
    "min.compaction.lag.ms": integer(0, 0),
    "min.insync.replicas": integer(1, 1, INT_MAX),
    "preallocate": boolean(),
    "remote.copy.lag.bytes": integer(-1, -1),
    "remote.copy.lag.ms": integer(0, -1),
    "remote.log.copy.disable": boolean(),
    "remote.log.delete.on.disable": boolean(),
    "remote.storage.enable": boolean(),
    "retention.bytes": integer(-1, -LONG_MAX - 1),
    "retention.ms": integer(604_800_000, -1),
    "segment.bytes": integer(1 << 30, 14, INT_MAX),
    "segment.index.bytes": integer(10 << 20, 0, INT_MAX),
    "segment.jitter.ms": integer(0, 0),
    "segment.ms": integer(604_800_000, 1),
    "unclean.leader.election.enable": boolean(),
    # Kafka 4 removed these.
    "message.downconversion.enable": boolean(None),
    "message.format.version": ConfigDefinition(ConfigType.STRING, None, bool, "a version"),
    "message.timestamp.difference.max.ms": integer(None, 0),
}
DEFAULTS = {name: one.default for name, one in TOPIC_CONFIGS.items() if one.default is not None}


def topic_config(name: str) -> ConfigDefinition:
    """Raises KafkaRefused for an unknown name."""
    if name not in TOPIC_CONFIGS:
        raise invalid_config(f"there is no topic config {name[:200]!r}")
    return TOPIC_CONFIGS[name]
