"""Serves DescribeConfigs, AlterConfigs and IncrementalAlterConfigs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from kafka.protocol import admin as wire

from node.api.topology import Topic
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.routes import KafkaModule, KafkaParts, KafkaRoute
from node.protocols.kafka.topic_configs import (
    DEFAULTS,
    POLICY,
    ShownConfig,
    changed_config,
    explicit_configs,
    policies_of,
    shown_configs,
)
from node.protocols.kafka.topic_lookup import find_topic, find_topics, outcomes
from node.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2 as pb

_TOPIC, _BROKER = 2, 4
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
_FROM_TOPIC, _FROM_DEFAULT = 1, 5
_BOOLEAN, _STRING, _LONG, _LIST = 1, 2, 5, 7

_Described = wire.DescribeConfigsResponse.DescribeConfigsResult
_Entry = _Described.DescribeConfigsResourceResult
# This turns the configs of a request into changes, given the topic's present settings.
_Changes = Callable[[list[Any], pb.TopicConfig], dict[str, str | None]]


class ConfigRequests(KafkaModule):
    """Shows the configs of topics and brokers, and changes those of topics."""

    def __init__(self, parts: KafkaParts) -> None:
        self._admin = parts.api.admin
        self._topology = parts.api.admin.topology
        self._config = parts.config
        self._broker_name = str(parts.config.node_id)

    def routes(self) -> Iterable[KafkaRoute]:
        replace = partial(self._alter_configs, wire.AlterConfigsResponse, _replacements)
        amend = partial(self._alter_configs, wire.IncrementalAlterConfigsResponse, _amendments)
        yield KafkaRoute(wire.DescribeConfigsRequest, 0, 4, self._describe_configs)
        yield KafkaRoute(wire.AlterConfigsRequest, 0, 2, replace)
        yield KafkaRoute(wire.IncrementalAlterConfigsRequest, 0, 1, amend)

    async def _describe_configs(self, call: KafkaCall, request: Any) -> Any:
        # Repeats are dropped, so that the number of topics bounds the size of the response.
        resources = list({_key(resource): resource for resource in request.resources}.values())
        names = (one.resource_name for one in resources if one.resource_type == _TOPIC)
        topics = await find_topics(self._topology, call, names)
        describe = partial(self._describe, topics, request.include_synonyms)
        return wire.DescribeConfigsResponse(
            results=[
                _Described(**_identity(resource), **fields)
                async for resource, fields in outcomes(call, resources, describe, key=_key)
            ]
        )

    async def _describe(
        self, topics: Mapping[str, Topic | RequestRefused], with_synonyms: bool, asked: Any
    ) -> dict[str, Any]:
        if asked.resource_type == _TOPIC:
            if isinstance(topic := topics[asked.resource_name], RequestRefused):
                raise topic
            shown = shown_configs(
                pb.TopicConfig.FromString(topic.settings), topic.replication_factor
            )
        elif asked.resource_type == _BROKER and asked.resource_name in ("", self._broker_name):
            # The empty name stands for cluster-wide overrides, of which there are none.
            shown = self._broker_configs() if asked.resource_name else []
        else:
            text = f"only topics and broker {self._broker_name} have configs here"
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, text)
        keys = asked.configuration_keys
        return {
            "configs": [
                _entry(config, read_only=asked.resource_type == _BROKER, synonyms=with_synonyms)
                for config in shown
                if not keys or config.name in keys
            ]
        }

    def _broker_configs(self) -> list[ShownConfig]:
        values = {
            "auto.create.topics.enable": str(self._config.kafka_auto_create_topics).lower(),
            "broker.id": self._broker_name,
            "delete.topic.enable": "true",
            "log.cleanup.policy": DEFAULTS[POLICY],
            "log.retention.bytes": DEFAULTS["retention.bytes"],
            "log.retention.ms": DEFAULTS["retention.ms"],
            "message.max.bytes": DEFAULTS["max.message.bytes"],
            "num.partitions": str(self._config.kafka_default_partitions),
        }
        return [ShownConfig(name, value) for name, value in values.items()]

    async def _alter_configs(
        self, response: Any, changes: _Changes, call: KafkaCall, request: Any
    ) -> Any:
        alter = partial(self._alter, call, changes, request.validate_only)
        results = outcomes(call, request.resources, alter, key=_key)
        return response(
            responses=[
                response.AlterConfigsResourceResponse(**_identity(resource), **fields)
                async for resource, fields in results
            ]
        )

    async def _alter(
        self, call: KafkaCall, changes: _Changes, validate_only: bool, asked: Any
    ) -> None:
        if asked.resource_type != _TOPIC:
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, "only a topic's configs can be changed")
        if len({config.name: None for config in asked.configs}) < len(asked.configs):
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, "the request names a config twice")
        # Compared with outdated settings, a change could look as if it had been made already.
        await self._topology.await_current(call.context)
        topic = await find_topic(self._topology, call, asked.resource_name)
        old = pb.TopicConfig.FromString(topic.settings)
        new = changed_config(old, changes(asked.configs, old), topic.replication_factor)
        request = pb.AlterTopicRequest(
            name=topic.name, topic_id=topic.topic_id, validate_only=validate_only
        )
        # Only what differs is sent, so that a concurrent change of another setting survives.
        before, after = ({f.name: value for f, value in c.ListFields()} for c in (old, new))
        for field in {**before, **after}:
            if before.get(field) != after.get(field):
                request.update_mask.paths.append(field)
                if field in after:
                    setattr(request.config, field, after[field])
        await self._admin.alter_topic(request, call.context)


def config_source(config: ShownConfig) -> int:
    return _FROM_DEFAULT if config.is_default else _FROM_TOPIC


def _key(resource: Any) -> tuple[int, str]:
    return resource.resource_type, resource.resource_name


def _identity(resource: Any) -> dict[str, Any]:
    return {"resource_type": resource.resource_type, "resource_name": resource.resource_name}


def _entry(config: ShownConfig, *, read_only: bool, synonyms: bool) -> Any:
    name, value, source = config.name, config.value, config_source(config)
    kind = _LONG if value.lstrip("-").isdigit() else _LIST if name.endswith(POLICY) else _STRING
    return _Entry(
        name=name,
        value=value,
        read_only=read_only,
        config_source=source,
        is_default=config.is_default,
        synonyms=[_Entry.DescribeConfigsSynonym(name=name, value=value, source=source)] * synonyms,
        config_type=_BOOLEAN if value in ("true", "false") else kind,
        documentation=None,
    )


def _replacements(configs: list[Any], old: pb.TopicConfig) -> dict[str, str | None]:
    """AlterConfigs resets the configs that it does not give.

    Settings that were never made stay unset, or a native topic would get seven days of retention.
    """
    return {**dict.fromkeys(explicit_configs(old)), **{one.name: one.value for one in configs}}


def _amendments(configs: list[Any], old: pb.TopicConfig) -> dict[str, str | None]:
    changes: dict[str, str | None] = {}
    for config in configs:
        name, operation, value = config.name, config.config_operation, config.value
        if operation == _DELETE:
            value = None
        elif value is None or operation not in (_SET, _APPEND, _SUBTRACT):
            text = f"{name[:200]} needs a value and a valid operation"
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, text)
        elif operation != _SET:
            if name != POLICY:
                raise KafkaRefused(KafkaCode.INVALID_CONFIG, f"{name[:200]} is not a list")
            words, present = [word.strip() for word in value.split(",")], policies_of(old)
            kept = [word for word in present if word not in words]
            value = ",".join(kept + words if operation == _APPEND else kept)
        changes[name] = value
    return changes
