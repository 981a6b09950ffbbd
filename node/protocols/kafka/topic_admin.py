"""Serves CreateTopics, DeleteTopics and CreatePartitions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import UUID

from kafka.protocol import admin as wire

from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.config_admin import config_source
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.names import topic_name, topic_uuid
from node.protocols.kafka.routes import KafkaModule, KafkaParts, KafkaRoute
from node.protocols.kafka.topic_configs import new_config, shown_configs
from node.protocols.kafka.topic_lookup import find_topic, names_by_uuid, outcomes
from node.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2 as pb

_Created = wire.CreateTopicsResponse.CreatableTopicResult
_Deleted = wire.DeleteTopicsResponse.DeletableTopicResult
_Grown = wire.CreatePartitionsResponse.CreatePartitionsTopicResult
_FIELD_CODES = {
    "config.partitions": KafkaCode.INVALID_PARTITIONS,
    "config.replication_factor": KafkaCode.INVALID_REPLICATION_FACTOR,
}


class TopicRequests(KafkaModule):
    """Makes one administrative call for each topic of a request."""

    def __init__(self, parts: KafkaParts) -> None:
        self._admin = parts.api.admin
        self._topology = parts.api.admin.topology
        self._default_partitions = parts.config.kafka_default_partitions

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.CreateTopicsRequest, 0, 7, self._create_topics)
        yield KafkaRoute(wire.DeleteTopicsRequest, 0, 6, self._delete_topics)
        yield KafkaRoute(wire.CreatePartitionsRequest, 0, 3, self._create_partitions)

    async def _create_topics(self, call: KafkaCall, request: Any) -> Any:
        create = partial(self._create, call, request.validate_only)
        results = outcomes(call, request.topics, create, key=_name, timeout_ms=request.timeout_ms)
        return wire.CreateTopicsResponse(
            topics=[_Created(name=topic.name, **fields) async for topic, fields in results]
        )

    async def _create(self, call: KafkaCall, validate_only: bool, asked: Any) -> dict[str, Any]:
        name, config = topic_name(asked.name), self._config_of(asked)
        request = pb.CreateTopicRequest(name=name, config=config, validate_only=validate_only)
        with _specific_codes():
            created = await self._admin.create_topic(request, call.context)
        if created.already_existed:
            raise KafkaRefused(KafkaCode.TOPIC_ALREADY_EXISTS, f"topic {name} already exists")
        factor = created.topic.config.replication_factor
        return {
            "topic_id": None if validate_only else topic_uuid(created.topic.topic_id),
            "num_partitions": config.partitions,
            "replication_factor": factor,
            "configs": [
                _Created.CreatableTopicConfigs(
                    name=shown.name, value=shown.value, config_source=config_source(shown)
                )
                for shown in shown_configs(config, factor)
            ],
        }

    def _config_of(self, asked: Any) -> pb.TopicConfig:
        partitions, factor = asked.num_partitions, asked.replication_factor
        if asked.assignments and (partitions, factor) != (-1, -1):
            text = "an assignment excludes a number of partitions and a replication factor"
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, text)
        _refuse_assignments(asked)
        if partitions < 1 and partitions != -1:
            raise KafkaRefused(KafkaCode.INVALID_PARTITIONS, "a topic needs at least 1 partition")
        if factor < 1 and factor != -1:
            text = "a topic needs at least 1 replica"
            raise KafkaRefused(KafkaCode.INVALID_REPLICATION_FACTOR, text)
        given = {config.name: config.value for config in asked.configs}
        if None in given.values():
            raise KafkaRefused(KafkaCode.INVALID_CONFIG, "a config has no value")
        return new_config(
            given,
            partitions=self._default_partitions if partitions == -1 else partitions,
            replication_factor=None if factor == -1 else factor,
        )

    async def _delete_topics(self, call: KafkaCall, request: Any) -> Any:
        asked: list[tuple[str | None, UUID | None]] = (
            [(topic.name, topic.topic_id) for topic in request.topics]
            if call.version >= 6
            else [(name, None) for name in request.topic_names]
        )
        uses_ids = any(topic_id for _, topic_id in asked)
        names = await names_by_uuid(self._topology, call) if uses_ids else {}
        delete = partial(self._delete, call, names)
        results = outcomes(call, asked, delete, key=tuple, timeout_ms=request.timeout_ms)
        return wire.DeleteTopicsResponse(
            responses=[
                _Deleted(**{"name": name, "topic_id": topic_id, **fields})
                async for (name, topic_id), fields in results
            ]
        )

    async def _delete(
        self, call: KafkaCall, names: Mapping[UUID, str], asked: tuple[str | None, UUID | None]
    ) -> dict[str, Any]:
        name, uuid = asked
        if (name is None) == (uuid is None):
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, "give either a name or a topic id")
        name = name if uuid is None else names.get(uuid)
        topic = None if name is None else await find_topic(self._topology, call, name)
        if topic is None or uuid not in (None, topic_uuid(topic.topic_id)):
            raise KafkaRefused(KafkaCode.UNKNOWN_TOPIC_ID, "there is no topic with this id")
        request = pb.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
        await self._admin.delete_topic(request, call.context)
        return {"name": name, "topic_id": topic_uuid(topic.topic_id)}

    async def _create_partitions(self, call: KafkaCall, request: Any) -> Any:
        grow = partial(self._grow, call, request.validate_only)
        results = outcomes(call, request.topics, grow, key=_name, timeout_ms=request.timeout_ms)
        return wire.CreatePartitionsResponse(
            results=[_Grown(name=topic.name, **fields) async for topic, fields in results]
        )

    async def _grow(self, call: KafkaCall, validate_only: bool, asked: Any) -> None:
        topic = await find_topic(self._topology, call, asked.name)
        if asked.count <= topic.partitions:
            text = f"topic {topic.name} already has {topic.partitions} partitions"
            raise KafkaRefused(KafkaCode.INVALID_PARTITIONS, text)
        _refuse_assignments(asked)
        request = pb.AlterTopicRequest(
            name=topic.name,
            topic_id=topic.topic_id,
            config=pb.TopicConfig(partitions=asked.count),
            validate_only=validate_only,
        )
        with _specific_codes():
            await self._admin.alter_topic(request, call.context)


def _name(topic: Any) -> str:
    return str(topic.name)


def _refuse_assignments(asked: Any) -> None:
    if asked.assignments:
        text = "the cluster places replicas itself; omit the assignment"
        raise KafkaRefused(KafkaCode.INVALID_REPLICA_ASSIGNMENT, text)


@contextmanager
def _specific_codes() -> Iterator[None]:
    """Gives the two settings that are not configs in Kafka their own error codes."""
    try:
        yield
    except RequestRefused as refused:
        for violation in refused.error.field_violations:
            if refused.reason == "BAD_CONFIG" and violation.field in _FIELD_CODES:
                raise KafkaRefused(_FIELD_CODES[violation.field], refused.error.message) from None
        raise
