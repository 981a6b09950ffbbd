"""Reads the configs of a group, which have a catalog object of their own because they may be set
before the group exists and remain after it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from node.store.metadata.objects.group_records import object_name
from node.store.metadata.objects.model import GROUP_CONFIG_KIND, StoredObject
from node.store.metadata.topics.tables import TopicTables
from node.v1.group_configs_pb2 import GroupConfigs

DEAD_LETTER_CONFIG = "errors.deadletterqueue.topic.name"
COPY_RECORD_CONFIG = "errors.deadletterqueue.copy.record.enable"

_NUMBER = r"([0-9]{1,12})"
# An ISO 8601 duration. The groups are days, hours, minutes, seconds and the fraction of a second.
_BY_DURATION = re.compile(
    rf"by_duration:(?i:P(?=.)(?:{_NUMBER}D)?"
    rf"(?:T(?=.)(?:{_NUMBER}H)?(?:{_NUMBER}M)?(?:{_NUMBER}(?:[.,]([0-9]{{0,9}}))?S)?)?)"
)


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """Holds the configs that take effect, with Kafka's defaults. A field has the name of its
    config, with underscores for dots."""

    consumer_session_timeout_ms: int = 45_000
    consumer_heartbeat_interval_ms: int = 5_000
    share_session_timeout_ms: int = 45_000
    share_heartbeat_interval_ms: int = 5_000
    share_record_lock_duration_ms: int = 30_000
    share_delivery_count_limit: int = 5
    share_partition_max_record_locks: int = 2_000
    share_auto_offset_reset: str = "latest"
    share_renew_acknowledge_enable: bool = True
    errors_deadletterqueue_topic_name: str = ""  # This is a full name.
    errors_deadletterqueue_copy_record_enable: bool = True  # In Kafka, the default is false.


DEFAULT_SETTINGS = GroupSettings()


def group_settings(catalog: TopicTables, key: str) -> GroupSettings:
    """Returns the effective settings of the group with this escaped name. Decoding is cached."""
    row = config_row(catalog, key)
    return DEFAULT_SETTINGS if row is None else _decode(row.value)


def config_row(catalog: TopicTables, key: str) -> StoredObject | None:
    return catalog.object_by_name(GROUP_CONFIG_KIND, object_name(key))


def stored_configs(catalog: TopicTables, key: str) -> GroupConfigs:
    row = config_row(catalog, key)
    return GroupConfigs.FromString(b"" if row is None else row.value)


def reset_age_ms(strategy: str) -> int | None:
    """Returns the duration of `by_duration:PnDTnHnMn.nS`, or None for any other text."""
    if (match := _BY_DURATION.fullmatch(strategy)) is None:
        return None
    days, hours, minutes, seconds = (int(part or 0) for part in match.groups()[:4])
    millis = int((match[5] or "").ljust(3, "0")[:3])
    return (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1_000 + millis


@lru_cache(maxsize=4_096)
def _decode(value: bytes) -> GroupSettings:
    configs = GroupConfigs.FromString(value)
    given = {name.replace(".", "_"): text for name, text in configs.values.items()}
    given["errors_deadletterqueue_topic_name"] = configs.dead_letter_topic
    values = {}
    for name, text in given.items():
        if (default := getattr(DEFAULT_SETTINGS, name, None)) is not None:
            setting_type = type(default)
            values[name] = setting_type(text.lower() == "true" if setting_type is bool else text)
    return GroupSettings(**values)
