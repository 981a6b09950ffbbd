"""Translates Kafka's configs of tiered storage, and checks them by the rules of Kafka 4.

Together they yield a topic's local retention. Records are uploaded when they exceed it, so without
a local limit an enabled topic uploads nothing.
"""

from __future__ import annotations

from collections.abc import Mapping

from node.protocols.kafka.admin.config_types import DEFAULTS, POLICY, invalid_config, list_items

ENABLE = "remote.storage.enable"
COPY_DISABLE = "remote.log.copy.disable"
DELETE_ON_DISABLE = "remote.log.delete.on.disable"
LOCAL_FIELDS = {
    "local.retention.bytes": "local_retention_bytes",
    "local.retention.ms": "local_retention_ms",
}
TIERING_CONFIGS = (ENABLE, COPY_DISABLE, *LOCAL_FIELDS)
_CHECKED = (*TIERING_CONFIGS, POLICY, "retention.bytes", "retention.ms")
_AS_TOTAL, _UNLIMITED = -2, -1
_NUMBER_MAX = 2**53 - 1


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
    """Describes those of the settings that are given. The reverse of `local_limits`."""
    configs = {
        name: str(limits[field] or _AS_TOTAL)
        for name, field in LOCAL_FIELDS.items()
        if field in limits
    }
    is_tiered = any(limits.get(field) for field in LOCAL_FIELDS.values())
    return (
        configs | {ENABLE: "true", COPY_DISABLE: DEFAULTS[COPY_DISABLE]} if is_tiered else configs
    )


def check_tiering(before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Takes the values of all configs around a change. Raises KafkaRefused."""
    if all(before[name] == after[name] for name in _CHECKED):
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
        local, total = int(after[name]), int(after[total_name])
        if local in (_AS_TOTAL, total):
            continue
        if is_set(after, COPY_DISABLE):
            text = f"with {COPY_DISABLE}=true, {name} must be -2 or equal to {total_name}"
            raise invalid_config(text)
        if total >= 0 and (local == _UNLIMITED or local > total):
            raise invalid_config(f"{name} cannot be {local} while {total_name} is {total}")
