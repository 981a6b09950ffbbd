"""Serves DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources.

`topic_configs` and `group_configs` translate the configs of topics and groups. Those of a broker
are derived here from the node's settings, and cannot be changed.

Both kinds of alteration share `_alter`, and differ in their parser: `_replacements` for
AlterConfigs, and `_amendments` for IncrementalAlterConfigs. `outcomes` calls a method for each
resource of a request, and turns its result or refusal into the fields of a response row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from kafka.protocol import admin as wire

from node.api.auth.permissions import Action
from node.api.topics.topology import REPLICATION_FACTOR, Topic
from node.base.config import NodeConfig
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.admin.config_types import (
    DEFAULTS,
    ENABLE,
    TOPIC_CONFIGS,
    ConfigSource,
    ConfigType,
    ShownConfig,
    integer,
    invalid_config,
    list_items,
    topic_config,
)
from node.protocols.kafka.admin.group_configs import (
    GROUP_CONFIGS,
    as_group_errors,
    describe_group,
    edit_configs,
    ignored_configs,
)
from node.protocols.kafka.admin.topic_configs import TopicConfigs
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, invalid_request
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import (
    cluster_failure,
    find_topic,
    find_topics,
    limit_admin_time,
    outcomes,
    visible_topics,
)
from node.v1 import definitions_pb2 as own

# Kafka's resource types.
_TOPIC = 2
_BROKER = 4
_LOGGER = 8
_CLIENT_METRICS = 16
_GROUP = 32
_RESOURCE_TYPES = (_TOPIC, _BROKER, _LOGGER, _CLIENT_METRICS, _GROUP)
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)  # the operations of IncrementalAlterConfigs

_Described = wire.DescribeConfigsResponse.DescribeConfigsResult
_Entry = _Described.DescribeConfigsResourceResult
# Turns a request's configs into new values by name, where None removes a config. The second
# argument has a topic's present configs, and is None for other resources.
_ChangeParser = Callable[[list[Any], TopicConfigs | None], dict[str, str | None]]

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


class ConfigRequests(KafkaModule):
    """Shows the configs of topics, groups and brokers, and changes those of the first two."""

    def routes(self) -> Iterable[KafkaRoute]:
        replace = partial(self._alter_configs, wire.AlterConfigsResponse, _replacements)
        amend = partial(self._alter_configs, wire.IncrementalAlterConfigsResponse, _amendments)
        yield KafkaRoute(wire.DescribeConfigsRequest, 0, 4, self._describe_configs)
        yield KafkaRoute(wire.AlterConfigsRequest, 0, 2, replace)
        yield KafkaRoute(wire.IncrementalAlterConfigsRequest, 0, 1, amend)
        yield KafkaRoute(wire.ListConfigResourcesRequest, 0, 1, self._list_resources)

    async def _list_resources(self, call: KafkaCall, request: Any) -> Any:
        """No loggers or client metrics have configs here. Version 0 lists only the latter."""
        response = wire.ListConfigResourcesResponse
        types = set(request.resource_types or _RESOURCE_TYPES) if call.version else set()
        limit_admin_time(call, 30_000)
        try:
            names = {_GROUP: await self._api.group_configs.configured_groups(call.context)}
            if _TOPIC in types:
                names[_TOPIC] = list(await visible_topics(self._topology, call))
        except RequestRefused as refused:
            code = cluster_failure(call, refused)["error_code"]
            return response(error_code=code, config_resources=[])
        if not types.issubset(_RESOURCE_TYPES):
            code = call.fail(KafkaCode.UNSUPPORTED_VERSION)
            return response(error_code=code, config_resources=[])
        names[_BROKER] = list(map(str, call.brokers.live()))
        resources = await call.rows(
            response.ConfigResource(resource_name=name, resource_type=kind)
            for kind in sorted(types)
            for name in names.get(kind, ())
        )
        return response(error_code=0, config_resources=resources)

    async def _describe_configs(self, call: KafkaCall, request: Any) -> Any:
        # Repeats are dropped, so that the number of topics bounds the size of the response.
        resources = list({_key(resource): resource for resource in request.resources}.values())
        names = (one.resource_name for one in resources if one.resource_type == _TOPIC)
        topics = await find_topics(self._topology, call, names)
        describe = partial(self._describe, call, topics, request.include_synonyms)
        served = outcomes(call, resources, describe, key=_key)
        results = [_Described(**_identity(one), **fields) async for one, fields in served]
        return wire.DescribeConfigsResponse(results=results)

    async def _describe(
        self,
        call: KafkaCall,
        topics: Mapping[str, Topic | RequestRefused],
        with_synonyms: bool,
        asked: Any,
    ) -> dict[str, Any]:
        if asked.resource_type == _TOPIC:
            topic = topics[asked.resource_name]
            if isinstance(topic, RequestRefused):
                raise topic
            self._definitions.check_configs_shown(topic.name, call.context)
            configs = TopicConfigs.of(topic, self._definitions.policy_retention(topic))
            shown = configs.shown(topic.replication_factor)
        elif asked.resource_type == _GROUP:
            shown = await describe_group(self._api.group_configs, call, asked.resource_name)
        else:
            self._check_broker(asked)
            try:
                self._definitions.check_configs_shown(None, call.context)
            except RequestRefused as refused:
                return cluster_failure(call, refused)
            factor = max(1, min(REPLICATION_FACTOR, len(self._topology.active_nodes())))
            # The empty name stands for cluster-wide overrides, of which there are none.
            shown = broker_configs(self._config, factor) if asked.resource_name else []
        keys = set(asked.configuration_keys or ())
        entry = partial(_entry, read_only=asked.resource_type == _BROKER, synonyms=with_synonyms)
        return {"configs": [entry(config) for config in shown if not keys or config.name in keys]}

    def _check_broker(self, asked: Any) -> None:
        own_name = str(self._config.node_id)
        if asked.resource_type != _BROKER or asked.resource_name not in ("", own_name):
            raise invalid_request(f"only topics, groups and broker {own_name} have configs here")

    async def _alter_configs(
        self, response: Any, parse_changes: _ChangeParser, call: KafkaCall, request: Any
    ) -> Any:
        alter = partial(self._alter, call, parse_changes, request.validate_only)
        results = outcomes(call, request.resources, alter, key=_key)
        row = response.AlterConfigsResourceResponse
        return response(
            responses=[row(**_identity(one), **fields) async for one, fields in results]
        )

    async def _alter(
        self, call: KafkaCall, parse_changes: _ChangeParser, validate_only: bool, asked: Any
    ) -> dict[str, Any] | None:
        if len({config.name: None for config in asked.configs}) < len(asked.configs):
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, "the request names a config twice")
        if asked.resource_type == _GROUP:
            return await self._alter_group(call, parse_changes, validate_only, asked)
        if asked.resource_type != _TOPIC:
            return await self._alter_broker(call, parse_changes, asked)
        await self._alter_topic(call, parse_changes, validate_only, asked)
        return None

    async def _alter_topic(
        self, call: KafkaCall, parse_changes: _ChangeParser, validate_only: bool, asked: Any
    ) -> None:
        """Reads, changes and writes the configs. It starts over after a concurrent change."""
        while True:
            # Outdated settings could suggest that the change has been made already.
            await self._topology.await_current(call.context)
            topic = await find_topic(self._topology, call, asked.resource_name)
            old = TopicConfigs.of(topic, self._definitions.policy_retention(topic))
            wanted = parse_changes(asked.configs, old)
            new = old.changed(wanted, topic.replication_factor)
            if new.enables_tiering and not old.enables_tiering:
                self._definitions.require_remote_store(ENABLE)
            request = _configure_request(topic, old, new)
            request.validate_only = validate_only
            request.deletes_remote = new.deletes_remote(wanted)
            try:
                await self._definitions.configure_topic(request, call.context)
                return
            except RequestRefused as refused:
                is_overtaken = refused.reason == "OPERATION_CONFLICT" and refused.error.retriable
                if not is_overtaken or not call.context.time_remaining():
                    raise

    async def _alter_group(
        self, call: KafkaCall, parse_changes: _ChangeParser, validate_only: bool, asked: Any
    ) -> dict[str, Any] | None:
        for config in asked.configs:
            if parse_changes is _amendments and config.config_operation in (_APPEND, _SUBTRACT):
                raise invalid_config(f"{config.name[:200]} is not a list")
        wanted = parse_changes(asked.configs, None)
        if parse_changes is _replacements:  # The configs that it does not give are removed.
            wanted = {**dict.fromkeys(GROUP_CONFIGS), **wanted}
        api = self._api.group_configs
        group = asked.resource_name
        edit = partial(edit_configs, group, wanted)
        with as_group_errors():
            await api.alter(group, edit, wanted, call.context, validate_only=validate_only)
        if not validate_only:
            self._api.ignored_settings.of_group(group, ignored_configs(wanted), call.context)
        return None

    async def _alter_broker(
        self, call: KafkaCall, parse_changes: _ChangeParser, asked: Any
    ) -> dict[str, Any] | None:
        self._check_broker(asked)
        try:
            await self._definitions.require_cluster_admin(
                "AlterBrokerConfigs", call.context, Action.ALTER_CONFIGS
            )
        except RequestRefused as refused:
            return cluster_failure(call, refused)
        for name, value in parse_changes(asked.configs, None).items():
            check_broker_change(name, value)
        return None


def _configure_request(
    topic: Topic, old: TopicConfigs, new: TopicConfigs
) -> own.ConfigureTopicRequest:
    """Names the changed settings in the mask. One that is named but has no value is reset."""
    request = own.ConfigureTopicRequest(
        name=topic.name,
        topic_id=topic.topic_id,
        settings_version=topic.settings_version,
        kafka_configs=new.stored(),
    )
    before = {field.name: value for field, value in old.settings.ListFields()}
    after = {field.name: value for field, value in new.settings.ListFields()}
    for field in {**before, **after}:
        if before.get(field) != after.get(field):
            request.update_mask.paths.append(field)
            if field in after:
                setattr(request.config, field, after[field])
    return request


def _key(resource: Any) -> tuple[int, str]:
    return resource.resource_type, resource.resource_name


def _identity(resource: Any) -> dict[str, Any]:
    return {"resource_type": resource.resource_type, "resource_name": resource.resource_name}


def _entry(config: ShownConfig, *, read_only: bool, synonyms: bool) -> Any:
    name, value, kind, source = config
    synonym = _Entry.DescribeConfigsSynonym(name=name, value=value, source=source)
    return _Entry(
        name=name,
        value=value,
        read_only=read_only,
        config_source=source,
        is_default=source is ConfigSource.DEFAULT,
        synonyms=[synonym] if synonyms else [],
        config_type=kind,
        documentation=None,
    )


def _replacements(configs: list[Any], old: TopicConfigs | None) -> dict[str, str | None]:
    """Returns the changes of an AlterConfigs, which resets the configs that it does not give.

    Settings that were never made stay unset, or a native topic would get seven days of retention.
    Where a policy hides the topic's own value, a client that writes back what it has read keeps it.
    """
    given: dict[str, str | None] = {config.name: config.value for config in configs}
    if old is None:
        return given
    changes: dict[str, str | None] = {**dict.fromkeys(old.overrides()), **given}
    for name, value in old.imposed.items():
        if changes.get(name) in (None, value):
            changes.pop(name, None)
    return changes


def _amendments(configs: list[Any], old: TopicConfigs | None) -> dict[str, str | None]:
    """Returns the changes of an IncrementalAlterConfigs."""
    changes: dict[str, str | None] = {}
    for config in configs:
        name = config.name
        operation = config.config_operation
        value = config.value
        if operation == _DELETE:
            value = None
        elif value is None or operation not in (_SET, _APPEND, _SUBTRACT):
            raise invalid_request(f"{name[:200]} needs a value and a valid operation")
        elif operation != _SET and old is not None:
            if topic_config(name).type is not ConfigType.LIST:
                raise invalid_config(f"{name} is not a list")
            items = dict.fromkeys(list_items(value))
            present = list_items(old.values()[name])
            if operation == _APPEND:
                value = ",".join(dict.fromkeys([*present, *items]))
            else:
                value = ",".join(item for item in present if item not in items)
        changes[name] = value
    return changes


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
        raise invalid_request(
            f"the broker config {name[:200]} cannot be changed: set a config on each topic, or"
            " change the settings of the quorumq node and restart it"
        )
    _RATE.checked(name, value)


def _shown(name: str, value: int, source: ConfigSource) -> ShownConfig:
    number = ConfigType.LONG if name.endswith(".ms") else ConfigType.INT
    kind = ConfigType.BOOLEAN if isinstance(value, bool) else number
    return ShownConfig(name, str(value).lower(), kind, source)
