"""Lists the group configs of Kafka 4.4, and describes and changes those of a group.

Kafka's brokers have settings for each config's minimum and maximum. The fixed ranges here include
every value that those settings can allow, as far as quorumq's queues support it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from node.api.topics.group_configs import (
    COPY_RECORD_CONFIG,
    DEAD_LETTER_CONFIG,
    DEFAULT_SETTINGS,
    GroupConfigApi,
    reset_age_ms,
)
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.admin.config_types import (
    ConfigDefinition,
    ConfigSource,
    ConfigType,
    ShownConfig,
    boolean,
    choice,
    integer,
    invalid_config,
)
from node.protocols.kafka.errors import DENIED, KafkaCode, KafkaRefused, invalid_request
from node.protocols.kafka.names import topic_name
from node.protocols.kafka.routes import KafkaCall
from node.v1.group_configs_pb2 import GroupConfigs

_HOUR_MS = 3_600_000
_PROTOCOLS = ("consumer", "share")
_RANGES = {
    **{f"{protocol}.session.timeout.ms": (1_000, _HOUR_MS) for protocol in _PROTOCOLS},
    **{f"{protocol}.heartbeat.interval.ms": (100, _HOUR_MS) for protocol in _PROTOCOLS},
    "share.record.lock.duration.ms": (1_000, _HOUR_MS),
    "share.delivery.count.limit": (2, 10_000),
    "share.partition.max.record.locks": (100, 1_000_000),
}
# Their defaults say what happens instead.
_WITHOUT_EFFECT = {
    "share.isolation.level": choice("read_committed", "read_uncommitted"),
    **{f"{protocol}.assignment.interval.ms": integer(0, 0, _HOUR_MS) for protocol in _PROTOCOLS},
}


def _is_topic(name: str) -> bool:
    try:
        return not name or (bool(topic_name(name)) and not name.startswith("__"))
    except RequestRefused:
        return False


GROUP_CONFIGS: dict[str, ConfigDefinition] = {
    **{
        name: integer(getattr(DEFAULT_SETTINGS, name.replace(".", "_")), *bounds)
        for name, bounds in _RANGES.items()
    },
    "share.auto.offset.reset": ConfigDefinition(
        ConfigType.STRING,
        DEFAULT_SETTINGS.share_auto_offset_reset,
        lambda value: value in ("earliest", "latest") or reset_age_ms(value) is not None,
        "earliest, latest or by_duration:PnDTnHnMn.nS",
    ),
    "share.renew.acknowledge.enable": boolean("true"),
    DEAD_LETTER_CONFIG: ConfigDefinition(
        ConfigType.STRING, "", _is_topic, "a topic name that does not begin with __"
    ),
    COPY_RECORD_CONFIG: boolean("true"),
    **_WITHOUT_EFFECT,
}


def ignored_configs(changes: Mapping[str, str | None]) -> list[str]:
    """Returns the names of the given configs whose values have no effect."""
    return [
        name
        for name, definition in _WITHOUT_EFFECT.items()
        if changes.get(name) not in (None, definition.default)
    ]


async def describe_group(api: GroupConfigApi, call: KafkaCall, group: str) -> list[ShownConfig]:
    with as_group_errors():
        given = await api.describe(group, call.context)
    return [
        ShownConfig(name, given[name], definition.type, ConfigSource.GROUP)
        if name in given
        else ShownConfig(name, definition.default or "", definition.type)
        for name, definition in sorted(GROUP_CONFIGS.items())
    ]


def edit_configs(group: str, changes: Mapping[str, str | None], configs: GroupConfigs) -> None:
    """Applies changes, where None removes a config. Raises KafkaRefused for an invalid result."""
    for name, value in changes.items():
        if value is not None:
            configs.values[name] = checked_config(name, value)
        elif name in configs.values:
            del configs.values[name]
    _check_heartbeats(configs.values)
    target = configs.values.get(DEAD_LETTER_CONFIG)
    configs.name = group
    configs.dead_letter_topic = topic_name(target) if target else ""


def checked_config(name: str, value: str) -> str:
    if name.startswith("streams."):
        raise invalid_config(f"{name[:200]} cannot be set: streams groups are not supported")
    if name not in GROUP_CONFIGS:
        raise invalid_config(f"there is no group config {name[:200]!r}")
    return GROUP_CONFIGS[name].checked(name, value)


def _check_heartbeats(values: Mapping[str, str]) -> None:
    for protocol in _PROTOCOLS:
        names = f"{protocol}.session.timeout.ms", f"{protocol}.heartbeat.interval.ms"
        session, heartbeat = (int(values.get(n) or GROUP_CONFIGS[n].default or 0) for n in names)
        if session <= heartbeat:
            raise invalid_config(" must be greater than ".join(names))


@contextmanager
def as_group_errors() -> Iterator[None]:
    try:
        yield
    except RequestRefused as refused:
        message = refused.error.message
        if refused.reason in DENIED:
            raise KafkaRefused(KafkaCode.GROUP_AUTHORIZATION_FAILED, message) from refused
        if refused.reason == "BAD_NAME":
            raise invalid_request(f"invalid group id: {message}") from refused
        raise
