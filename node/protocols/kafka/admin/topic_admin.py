"""Serves CreateTopics, DeleteTopics and CreatePartitions.

`outcomes` calls a method for each topic of a request, and turns its result or its refusal into the
fields of that topic's response row. An *assignment* lists the nodes for a partition's replicas.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any
from uuid import UUID

from kafka.protocol import admin as wire

from node.api.topics.topology import Topic
from node.protocols.kafka.admin.config_types import ENABLE
from node.protocols.kafka.admin.placement_admin import odd_factor
from node.protocols.kafka.admin.topic_configs import TopicConfigs, new_configs
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.names import topic_name, topic_uuid
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import find_topic, names_by_uuid, outcomes
from node.v1 import definitions_pb2 as own
from quorumq.v1 import admin_pb2 as pb

_Created = wire.CreateTopicsResponse.CreatableTopicResult
_Deleted = wire.DeleteTopicsResponse.DeletableTopicResult
_Grown = wire.CreatePartitionsResponse.CreatePartitionsTopicResult
_DEFAULT = -1  # as a number of partitions or a replication factor
_FIRST_TOPIC_ID_VERSION = 6  # of DeleteTopics


class TopicRequests(KafkaModule):
    """Makes one administrative call for each topic of a request."""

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
        name = topic_name(asked.name)
        assignments = _new_assignments(asked)
        configs = self._configs_of(asked, assignments)
        if configs.enables_tiering:
            self._definitions.require_remote_store(ENABLE)
        request = own.DefineTopicRequest(
            name=name,
            config=configs.settings,
            validate_only=validate_only,
            kafka_configs=configs.stored(),
            assignments=assignments,
        )
        created = await self._definitions.define_topic(request, call.context)
        if created.already_existed:
            raise KafkaRefused(KafkaCode.TOPIC_ALREADY_EXISTS, f"topic {name} already exists")
        factor = created.topic.config.replication_factor
        row = _Created.CreatableTopicConfigs
        shown = configs.shown(factor)
        return {
            "topic_id": None if validate_only else topic_uuid(created.topic.topic_id),
            "num_partitions": configs.settings.partitions,
            "replication_factor": factor,
            "configs": [row(name=c.name, value=c.value, config_source=c.source) for c in shown],
        }

    def _configs_of(self, asked: Any, assignments: Sequence[own.ReplicaAssignment]) -> TopicConfigs:
        partitions = asked.num_partitions
        factor = asked.replication_factor
        if assignments:
            partitions = len(assignments)
            factor = len(assignments[0].node_ids)
        if partitions == _DEFAULT:
            partitions = self._config.kafka_default_partitions
        elif partitions < 1:
            raise KafkaRefused(KafkaCode.INVALID_PARTITIONS, "a topic needs at least 1 partition")
        if factor < 1 and factor != _DEFAULT:
            text = "a topic needs at least 1 replica"
            raise KafkaRefused(KafkaCode.INVALID_REPLICATION_FACTOR, text)
        given = {config.name: config.value for config in asked.configs}
        if None in given.values():
            raise KafkaRefused(KafkaCode.INVALID_CONFIG, "a config has no value")
        active_nodes = len(self._topology.active_nodes())
        return new_configs(
            given,
            partitions=partitions,
            replication_factor=None if factor == _DEFAULT else odd_factor(factor, active_nodes),
        )

    async def _delete_topics(self, call: KafkaCall, request: Any) -> Any:
        asked: list[tuple[str | None, UUID | None]] = (
            [(topic.name, topic.topic_id) for topic in request.topics]
            if call.version >= _FIRST_TOPIC_ID_VERSION
            else [(name, None) for name in request.topic_names]
        )
        uses_ids = any(topic_id for _, topic_id in asked)
        names = await names_by_uuid(self._topology, call) if uses_ids else {}
        delete = partial(self._delete, call, names)
        results = outcomes(call, asked, delete, key=tuple, timeout_ms=request.timeout_ms)
        rows = []
        async for (name, topic_id), fields in results:
            rows.append(_Deleted(**{"name": name, "topic_id": topic_id, **fields}))
        return wire.DeleteTopicsResponse(responses=rows)

    async def _delete(
        self, call: KafkaCall, names: Mapping[UUID, str], asked: tuple[str | None, UUID | None]
    ) -> dict[str, Any]:
        name, uuid = asked
        if (name is None) == (uuid is None):
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, "give either a name or a topic id")
        name = name if uuid is None else names.get(uuid)
        topic = None if name is None else await find_topic(self._topology, call, name)
        # The name may belong to a newer topic by now, so the id is compared again.
        if topic is None or uuid not in (None, topic_uuid(topic.topic_id)):
            raise KafkaRefused(KafkaCode.UNKNOWN_TOPIC_ID, "there is no topic with this id")
        request = pb.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
        await self._api.admin.delete_topic(request, call.context)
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
        reassignment = _added_assignments(asked, topic)
        if reassignment.assignments:
            # This only validates, so that a bad assignment adds no partitions.
            await self._definitions.reassign_replicas(reassignment, call.context)
        request = pb.AlterTopicRequest(
            name=topic.name,
            topic_id=topic.topic_id,
            config=pb.TopicConfig(partitions=asked.count),
            validate_only=validate_only,
            allow_data_loss=True,  # Kafka's clients cannot give any other consent.
        )
        await self._api.admin.alter_topic(request, call.context)
        if reassignment.assignments and not validate_only:
            # The cluster has placed the new partitions. They move while they are still empty.
            reassignment.validate_only = False
            await self._definitions.reassign_replicas(reassignment, call.context)


def _name(topic: Any) -> str:
    return str(topic.name)


def _new_assignments(asked: Any) -> list[own.ReplicaAssignment]:
    """Returns the assignments of a new topic in the order of its partitions."""
    if not asked.assignments:
        return []
    if asked.num_partitions != _DEFAULT or asked.replication_factor != _DEFAULT:
        text = "an assignment excludes a number of partitions and a replication factor"
        raise KafkaRefused(KafkaCode.INVALID_REQUEST, text)
    given = sorted(asked.assignments, key=lambda one: one.partition_index)
    if [one.partition_index for one in given] != list(range(len(given))):
        raise _bad_assignment("assign each partition once, and number them from 0 without gaps")
    if not given[0].broker_ids or len({len(one.broker_ids) for one in given}) > 1:
        raise _bad_assignment("all partitions need the same number of replicas, at least one")
    return [
        own.ReplicaAssignment(partition=a.partition_index, node_ids=a.broker_ids) for a in given
    ]


def _added_assignments(asked: Any, topic: Topic) -> own.ReassignReplicasRequest:
    """Returns a request that validates the assignments of added partitions."""
    factor = topic.replication_factor
    request = own.ReassignReplicasRequest(
        topic=topic.name, topic_id=topic.topic_id, replication_factor=factor, validate_only=True
    )
    for partition, one in enumerate(asked.assignments or (), topic.partitions):
        count = len(one.broker_ids)
        odd_count = count | 1  # An even number is rounded up, as at creation.
        if factor not in (count, odd_count):
            raise _bad_assignment(f"the partitions of {topic.name} have {factor} replicas")
        request.assignments.add(partition=partition, node_ids=one.broker_ids)
    added = asked.count - topic.partitions
    if len(request.assignments) not in (0, added):
        raise _bad_assignment(f"{added} partitions are added, and each needs an assignment")
    return request


def _bad_assignment(message: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.INVALID_REPLICA_ASSIGNMENT, message)
