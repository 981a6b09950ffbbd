"""Translates between Kafka's topic configs and the settings of a topic.

A *config* is Kafka's text value, such as `retention.ms`, with -1 for no limit. A *setting* is a
field of `pb.TopicConfig`, with 0 for no limit. A *native* change uses quorumq's own API. `POLICY`
is Kafka's `cleanup.policy`, which is unrelated to the broker's policies that *impose* settings.

A topic stores the configs as they were given, beside the settings that they translate to. Only the
settings have an effect. A stored config is reported for as long as it still translates to the
present settings; after a native change, the setting itself is reported.

A compacted topic also has the policy `delete` if it has a retention setting, even an unlimited one.

The configs of tiered storage together yield a topic's local retention. Records are uploaded when
they exceed it, so without a local limit an enabled topic uploads nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from node.api.topics.definitions import kafka_configs_of
from node.api.topics.topology import BYTES_LIMIT, Topic, has_kafka_retention, with_defaults
from node.protocols.kafka.admin.config_types import (
    DEFAULTS,
    ENABLE,
    LOCAL_FIELDS,
    MESSAGE_BYTES,
    NUMBER_FIELDS,
    POLICY,
    TOPIC_CONFIGS,
    ConfigSource,
    ShownConfig,
    invalid_config,
    list_items,
    topic_config,
)
from node.v1.definitions_pb2 import KafkaConfig
from quorumq.v1 import admin_pb2 as pb

IN_SYNC = "min.insync.replicas"
_NUMBER_MAX = 2**53 - 1
_RETENTION_MINIMUMS = {"retention.ms": 1_000, "retention.bytes": 1 << 20}

COPY_DISABLE = "remote.log.copy.disable"
DELETE_ON_DISABLE = "remote.log.delete.on.disable"
TIERING_CONFIGS = (ENABLE, COPY_DISABLE, *LOCAL_FIELDS)
_TIERING_DEPENDENCIES = (*TIERING_CONFIGS, POLICY, "retention.bytes", "retention.ms")
_AS_TOTAL = -2  # A local retention with this value equals the topic's total retention.
_UNLIMITED = -1


@dataclass(frozen=True, slots=True)
class TopicConfigs:
    """A topic's configs, as Kafka clients read and change them."""

    settings: pb.TopicConfig  # the topic's explicit settings
    given: Mapping[str, str] = field(default_factory=dict)  # set by clients, and still in force
    imposed: Mapping[str, str] = field(default_factory=dict)  # by the broker's policies

    @classmethod
    def of(cls, topic: Topic, by_policy: Mapping[str, int] | None = None) -> TopicConfigs:
        """`by_policy` has the settings that policies put in place of the topic's own."""
        settings = pb.TopicConfig.FromString(topic.settings)
        stored = kafka_configs_of(topic.settings)
        given = {name: value for name, value in stored.items() if _agrees(settings, stored, name)}
        if local_limits(given) != _local_limits_of(settings):  # Tiering was changed natively.
            given = {name: value for name, value in given.items() if name not in TIERING_CONFIGS}
            limits = {name: limit for name, limit in _local_limits_of(settings).items() if limit}
            given |= {n: v for n, v in tiering_configs(limits).items() if v != DEFAULTS[n]}
        limits = dict(by_policy or {})
        imposed = {
            name: str(limits[setting] or -1)
            for name, setting in NUMBER_FIELDS.items()
            if setting in limits
        }
        return cls(settings, given, imposed | tiering_configs(limits))

    @property
    def enables_tiering(self) -> bool:
        return is_set(self.given, ENABLE)

    @property
    def is_tiered(self) -> bool:
        """Includes the effect of policies."""
        return self.enables_tiering or is_set(self.imposed, ENABLE)

    def deletes_remote(self, changes: Mapping[str, str | None]) -> bool:
        """Returns whether the changes that led to these configs delete the remote records. That
        also holds for their repetition, which completes an interrupted deletion."""
        return ENABLE in changes and not self.is_tiered and is_set(self.given, DELETE_ON_DISABLE)

    def stored(self) -> list[KafkaConfig]:
        return [KafkaConfig(name=name, value=value) for name, value in self.given.items()]

    def values(self) -> dict[str, str]:
        """Returns the value of every config that has one."""
        full = with_defaults(self.settings)
        values = {name: str(getattr(full, setting)) for name, setting in NUMBER_FIELDS.items()}
        values[POLICY] = ",".join(_policies_of(self.settings))
        for name in _RETENTION_MINIMUMS:
            if POLICY in self.given and "delete" not in list_items(self.given[POLICY]):
                values[name] = DEFAULTS[name]  # It applies once the policy is added.
            elif values[name] == "0":
                values[name] = "-1"
        return {**DEFAULTS, **values, **self.given}

    def overrides(self) -> list[str]:
        """Returns the names of the configs that were set, by a Kafka client or natively."""
        values = self.values()
        fields = {POLICY: "compaction", **NUMBER_FIELDS}
        explicit = (name for name, setting in fields.items() if self.settings.HasField(setting))
        non_default = (name for name in explicit if values[name] != DEFAULTS[name])
        return list(dict.fromkeys([*self.given, *non_default]))

    def shown(self, replication_factor: int) -> list[ShownConfig]:
        """Returns every config, sorted by name."""
        values = self.values()
        overrides = self.overrides()
        if IN_SYNC not in overrides:
            values[IN_SYNC] = str(replication_factor // 2 + 1)
        sources = dict.fromkeys(overrides, ConfigSource.TOPIC)
        sources |= dict.fromkeys(self.imposed, ConfigSource.POLICY)
        values |= self.imposed
        return [
            ShownConfig(name, v, TOPIC_CONFIGS[name].type, sources.get(name, ConfigSource.DEFAULT))
            for name, v in sorted(values.items())
        ]

    def changed(self, changes: Mapping[str, str | None], replication_factor: int) -> TopicConfigs:
        """Returns a copy with the changes, where None means the default. Raises KafkaRefused."""
        before = self.values()
        given = self._given_after(changes, replication_factor)
        settings = pb.TopicConfig()
        settings.CopyFrom(self.settings)
        to_apply = {name: given.get(name, DEFAULTS[name]) for name in changes if name in DEFAULTS}
        policies = list_items(to_apply.get(POLICY, before[POLICY]))
        toggles_deletion = ("delete" in policies) != ("delete" in list_items(before[POLICY]))
        if toggles_deletion:
            # The retention keeps the value that was reported, whether or not it now applies.
            for name in _RETENTION_MINIMUMS:
                if to_apply.setdefault(name, before[name]) != DEFAULTS[name]:
                    given[name] = to_apply[name]
        for name in NUMBER_FIELDS:
            if name in to_apply:
                _apply_config(settings, name, to_apply[name])
        _set_policies(settings, policies)
        if settings.retention_ms != self.settings.retention_ms:
            _keep_backlog_by_default(settings, given)
        if is_set(self.imposed, ENABLE) and any(local_limits({**given, ENABLE: "true"}).values()):
            # A policy shows tiering as enabled, so a client sets a local limit without enabling it.
            given.setdefault(ENABLE, "true")
        _set_local_limits(settings, local_limits(given))
        changed = TopicConfigs(settings, given, self.imposed)
        check_tiering(before, changed.values())
        return changed

    def _given_after(
        self, changes: Mapping[str, str | None], replication_factor: int
    ) -> dict[str, str]:
        """Validates the changes, and returns `given` with them applied."""
        given = dict(self.given)
        for name, value in changes.items():
            definition = topic_config(name)
            if value is None:
                given.pop(name, None)
            else:
                given[name] = definition.checked(name, value)
        if changes.get(IN_SYNC) is not None:
            _check_in_sync(int(given[IN_SYNC]), replication_factor)
        return given


def new_configs(
    given: Mapping[str, str], *, partitions: int, replication_factor: int | None = None
) -> TopicConfigs:
    """Returns a new topic's configs, starting from Kafka's defaults. Raises KafkaRefused."""
    empty = pb.TopicConfig(partitions=partitions, replication_factor=replication_factor)
    return TopicConfigs(empty).changed(
        {**dict.fromkeys(NUMBER_FIELDS), **given}, replication_factor or 3
    )


def _setting(name: str, value: str) -> int:
    """Returns the nearest value that the config's setting can have."""
    number = int(value)
    if name in _RETENTION_MINIMUMS:
        return max(number, _RETENTION_MINIMUMS[name]) if 0 <= number <= _NUMBER_MAX else 0
    return min(max(number, 1), BYTES_LIMIT) if name == MESSAGE_BYTES else min(number, _NUMBER_MAX)


def _apply_config(settings: pb.TopicConfig, name: str, value: str) -> None:
    setattr(settings, NUMBER_FIELDS[name], _setting(name, value))
    if name == MESSAGE_BYTES:
        # Kafka limits a batch as it is sent, and quorumq limits it after decompression.
        batch_bytes_max = settings.batch_bytes_max or BYTES_LIMIT
        settings.batch_bytes_max = max(batch_bytes_max, settings.record_bytes_max)
    elif name not in _RETENTION_MINIMUMS and value == DEFAULTS[name]:
        settings.ClearField(NUMBER_FIELDS[name])  # Nodes of older releases refuse these fields.


def _keep_backlog_by_default(settings: pb.TopicConfig, given: Mapping[str, str]) -> None:
    """Protects the queues of a topic that gets Kafka's default retention, but not from its
    creation by a Kafka client."""
    is_default = settings.retention_ms and "retention.ms" not in given
    is_decided = settings.HasField("retention_keeps_backlog")
    if is_default and not is_decided and not has_kafka_retention(settings, given):
        settings.retention_keeps_backlog = True


def _set_local_limits(settings: pb.TopicConfig, limits: Mapping[str, int]) -> None:
    for name, limit in limits.items():
        settings.ClearField(name)
        if limit:
            setattr(settings, name, limit)


def _local_limits_of(settings: pb.TopicConfig) -> dict[str, int]:
    return {name: getattr(settings, name) for name in LOCAL_FIELDS.values()}


def _policies_of(settings: pb.TopicConfig) -> list[str]:
    """Returns the items of `cleanup.policy`."""
    if not settings.compaction:
        return ["delete"]
    return ["delete", "compact"] if _has_retention(settings) else ["compact"]


def _has_retention(settings: pb.TopicConfig) -> bool:
    return settings.HasField("retention_ms") or bool(settings.retention_bytes)


def _set_policies(settings: pb.TopicConfig, policies: list[str]) -> None:
    if "compact" not in policies:
        settings.ClearField("compaction")
    else:
        settings.compaction = True
    if "delete" not in policies:
        settings.ClearField("retention_ms")
        settings.ClearField("retention_bytes")
    elif settings.compaction and not _has_retention(settings):
        settings.retention_ms = 0


def _agrees(settings: pb.TopicConfig, stored: Mapping[str, str], name: str) -> bool:
    """Returns whether a stored config still describes the settings."""
    value = stored[name]
    if name not in TOPIC_CONFIGS or not TOPIC_CONFIGS[name].accepts(value):
        return False  # A later release may have stored it.
    if name == POLICY:
        if not value:
            return not settings.compaction and not _has_retention(settings)
        return sorted(set(list_items(value))) == sorted(_policies_of(settings))
    if name not in NUMBER_FIELDS:
        return True
    may_lack_delete = settings.compaction or stored.get(POLICY) == ""
    if name in _RETENTION_MINIMUMS and may_lack_delete and not _has_retention(settings):
        return True  # It has no effect without the policy `delete`.
    return bool(getattr(with_defaults(settings), NUMBER_FIELDS[name]) == _setting(name, value))


def _check_in_sync(count: int, replication_factor: int) -> None:
    """Refuses a guarantee that would not hold."""
    majority = max(2, replication_factor // 2 + 1)
    if count > majority:
        text = f"{IN_SYNC} cannot exceed {majority}: a majority acknowledges each write"
        raise invalid_config(text)


def is_set(values: Mapping[str, str], name: str) -> bool:
    return values.get(name, "").lower() == "true"


def local_limits(values: Mapping[str, str]) -> dict[str, int]:
    """Returns the settings that these configs stand for, with 0 for no limit."""
    uploads = is_set(values, ENABLE) and not is_set(values, COPY_DISABLE)
    numbers = {field: int(values.get(name, _AS_TOTAL)) for name, field in LOCAL_FIELDS.items()}
    return {
        field: max(number, 1) if uploads and 0 <= number <= _NUMBER_MAX else 0
        for field, number in numbers.items()
    }


def tiering_configs(limits: Mapping[str, int]) -> dict[str, str]:
    """Returns the configs for the local limits that are present. It reverses `local_limits`."""
    configs = {
        name: str(limits[field] or _AS_TOTAL)
        for name, field in LOCAL_FIELDS.items()
        if field in limits
    }
    if any(limits.get(field) for field in LOCAL_FIELDS.values()):
        configs |= {ENABLE: "true", COPY_DISABLE: DEFAULTS[COPY_DISABLE]}
    return configs


def check_tiering(before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Raises KafkaRefused for a change that leaves the configs of tiered storage inconsistent."""
    if all(before[name] == after[name] for name in _TIERING_DEPENDENCIES):
        return  # Earlier releases stored any combination.
    if not is_set(after, ENABLE):
        if is_set(before, ENABLE) and not is_set(after, DELETE_ON_DISABLE):
            raise invalid_config(
                f"{ENABLE}=false deletes the remote records, and needs {DELETE_ON_DISABLE}=true."
                f" To keep them and only stop uploading, set {COPY_DISABLE}=true instead"
            )
        return
    if "compact" in list_items(after[POLICY]):
        raise invalid_config(f"a topic with {ENABLE}=true cannot be compacted")
    for name in LOCAL_FIELDS:
        total_name = name.removeprefix("local.")
        local = int(after[name])
        total = int(after[total_name])
        if local in (_AS_TOTAL, total):
            continue
        if is_set(after, COPY_DISABLE):
            text = f"with {COPY_DISABLE}=true, {name} must be -2 or equal to {total_name}"
            raise invalid_config(text)
        if total >= 0 and (local == _UNLIMITED or local > total):
            raise invalid_config(f"{name} cannot be {local} while {total_name} is {total}")
