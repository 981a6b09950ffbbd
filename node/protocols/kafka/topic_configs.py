"""Translates between Kafka's topic configs and a TopicConfig, which is all that is stored.

A compacted topic also has the policy `delete` if it has a retention setting, even an unlimited one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from node.api.topology import BYTES_LIMIT, with_defaults
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from quorumq.v1 import admin_pb2 as pb

POLICY = "cleanup.policy"
# These configs are stored. A topic that a Kafka client creates gets Kafka's defaults.
DEFAULTS = {
    POLICY: "delete",
    "retention.ms": "604800000",
    "retention.bytes": "-1",
    "delete.retention.ms": "86400000",
    "min.compaction.lag.ms": "0",
    "max.message.bytes": "1048588",
}
# These tune mechanisms that quorumq does not have. They are accepted, so that existing definitions
# of topics work, but they are not stored.
_IGNORED = frozenset(
    {
        *("compression.type", "compression.gzip.level", "compression.lz4.level"),
        *("compression.zstd.level", "file.delete.delay.ms", "flush.messages", "flush.ms"),
        *("follower.replication.throttled.replicas", "leader.replication.throttled.replicas"),
        *("index.interval.bytes", "local.retention.bytes", "local.retention.ms", "preallocate"),
        *("max.compaction.lag.ms", "min.cleanable.dirty.ratio", "message.format.version"),
        *("message.downconversion.enable", "message.timestamp.difference.max.ms"),
        *("message.timestamp.after.max.ms", "message.timestamp.before.max.ms"),
        *("remote.storage.enable", "remote.log.copy.disable", "remote.log.delete.on.disable"),
        *("segment.bytes", "segment.index.bytes", "segment.jitter.ms", "segment.ms"),
        "unclean.leader.election.enable",
    }
)
_NUMBER_MAX = 2**53 - 1
_RETENTIONS = {
    "retention.ms": ("retention_ms", 1_000),
    "retention.bytes": ("retention_bytes", 1 << 20),
}
_DURATIONS = {
    "delete.retention.ms": "tombstone_retention_ms",
    "min.compaction.lag.ms": "compaction_lag_ms",
}
_FIELDS = {
    POLICY: "compaction",
    "max.message.bytes": "record_bytes_max",
    **{name: field for name, (field, _) in _RETENTIONS.items()},
    **_DURATIONS,
}
_INTEGER = re.compile(r"[+-]?[0-9]{1,19}")


class ShownConfig(NamedTuple):
    """Holds one config as DescribeConfigs reports it."""

    name: str
    value: str
    is_default: bool = True


def shown_configs(config: pb.TopicConfig, replication_factor: int) -> list[ShownConfig]:
    """Returns what holds for a topic whose explicit settings are `config`, sorted by name."""
    values = _values(config)
    defaults = DEFAULTS if "delete" in values[POLICY] else {**DEFAULTS, "retention.ms": "-1"}
    shown = [ShownConfig(name, value, value == defaults[name]) for name, value in values.items()]
    fixed = {
        "compression.type": "producer",
        "message.timestamp.type": "CreateTime",
        "min.insync.replicas": str(replication_factor // 2 + 1),
        "unclean.leader.election.enable": "false",
    }
    return sorted([*shown, *(ShownConfig(name, value) for name, value in fixed.items())])


def policies_of(config: pb.TopicConfig) -> list[str]:
    deletes = not config.compaction or config.HasField("retention_ms") or config.retention_bytes
    return ["delete"] * bool(deletes) + ["compact"] * config.compaction


def explicit_configs(config: pb.TopicConfig) -> list[str]:
    """Returns the names of the configs whose settings the topic has been given."""
    return [name for name, field in _FIELDS.items() if config.HasField(field)]


def new_config(
    given: Mapping[str, str], *, partitions: int, replication_factor: int | None = None
) -> pb.TopicConfig:
    """Returns the settings of a new topic. Raises KafkaRefused."""
    empty = pb.TopicConfig(partitions=partitions, replication_factor=replication_factor)
    return changed_config(empty, {**DEFAULTS, **given}, replication_factor or 3)


def changed_config(
    old: pb.TopicConfig, changes: Mapping[str, str | None], replication_factor: int
) -> pb.TopicConfig:
    """Returns a copy of `old` with the changes, where None means the default.

    A number outside of quorumq's range becomes the nearest one within it. Raises KafkaRefused.
    """
    new = pb.TopicConfig()
    new.CopyFrom(old)
    policies = policies_of(old)
    for name, given in changes.items():
        if name not in DEFAULTS:
            _check_unstored(name, given, replication_factor)
            continue
        value = DEFAULTS[name] if given is None else given.strip()
        if name == POLICY:
            policies = _parse_policies(value)
        elif name in _RETENTIONS:
            field, least = _RETENTIONS[name]
            number = _parse_number(name, value, least=-1)
            setattr(new, field, max(number, least) if 0 <= number <= _NUMBER_MAX else 0)
        elif name in _DURATIONS:
            # Nodes of older releases refuse these fields, so a default is left out.
            new.ClearField(_DURATIONS[name])
            if value != DEFAULTS[name]:
                setattr(new, _DURATIONS[name], min(_parse_number(name, value), _NUMBER_MAX))
        else:
            new.record_bytes_max = min(max(_parse_number(name, value), 1), BYTES_LIMIT)
            # Kafka limits a batch as it is sent, and quorumq limits it after decompression.
            new.batch_bytes_max = max(old.batch_bytes_max or BYTES_LIMIT, new.record_bytes_max)
    _set_policies(new, policies)
    return new


def _set_policies(config: pb.TopicConfig, policies: list[str]) -> None:
    if "compact" not in policies:
        config.ClearField("compaction")
    else:
        config.compaction = True
    if "delete" not in policies:
        config.ClearField("retention_ms")
        config.ClearField("retention_bytes")
    elif config.compaction and not config.HasField("retention_ms"):
        config.retention_ms = 0


def _values(config: pb.TopicConfig) -> dict[str, str]:
    full = with_defaults(config)
    values = {name: str(getattr(full, field)) for name, field in _FIELDS.items()}
    unlimited = {name: "-1" for name in _RETENTIONS if values[name] == "0"}
    return {**values, **unlimited, POLICY: ",".join(policies_of(config))}


def _check_unstored(name: str, value: str | None, replication_factor: int) -> None:
    """Refuses a config that is unknown, or that asks for a guarantee that would not hold."""
    if name == "message.timestamp.type":
        if value not in (None, "CreateTime"):
            raise _invalid(f"{name} must be CreateTime")
    elif name == "min.insync.replicas":
        majority = max(2, replication_factor // 2 + 1)
        if value is not None and _parse_number(name, value.strip(), least=1) > majority:
            raise _invalid(f"{name} cannot exceed {majority}: a majority acknowledges each write")
    elif name not in _IGNORED:
        raise _invalid(f"there is no topic config {name[:200]!r}")


def _parse_policies(value: str) -> list[str]:
    policies = [word.strip() for word in value.split(",")]
    if any(word not in ("compact", "delete") for word in policies):
        raise _invalid(f"{POLICY} must be compact, delete or both, not {value[:200]!r}")
    return policies


def _parse_number(name: str, value: str, *, least: int = 0) -> int:
    if not _INTEGER.fullmatch(value) or int(value) < least:
        raise _invalid(f"{name} must be an integer of at least {least}, not {value[:200]!r}")
    return int(value)


def _invalid(message: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.INVALID_CONFIG, message)
