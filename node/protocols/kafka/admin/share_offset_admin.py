"""Serves DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.

A share group's start offset in a partition is where its unsettled records begin. Each handler maps
Kafka's topic names to the broker's full names, calls the API for the valid ones, and then builds a
response row for every requested name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple
from uuid import UUID

from node.api.topics.groups import Failure, GroupError, GroupRefused, PartitionName
from node.api.topics.share_groups import ShareOffset
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.group_errors import FAILURES, error_fields
from node.protocols.kafka.messages.shares import (
    AlterShareGroupOffsetsRequest,
    AlterShareGroupOffsetsResponse,
    DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsResponse,
)
from node.protocols.kafka.names import kafka_name, topic_name, topic_uuid
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import find_topics

_Described = DescribeShareGroupOffsetsResponse.Group
_Altered = AlterShareGroupOffsetsResponse.Topic
_NO_ID = UUID(int=0)
_UNKNOWN = GroupRefused(GroupError.UNKNOWN_TOPIC_OR_PARTITION, "there is no such topic")


class _NamedTopic(NamedTuple):
    full_name: str  # empty if the Kafka name is invalid
    topic_id: UUID  # `_NO_ID` if the caller cannot see the topic


class KafkaShareOffsets(KafkaModule):
    """Translates the requests of `kafka-share-groups.sh`. A repeated name is answered once."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(DescribeShareGroupOffsetsRequest, 0, 1, self._describe)
        yield KafkaRoute(AlterShareGroupOffsetsRequest, 0, 0, self._alter)
        yield KafkaRoute(DeleteShareGroupOffsetsRequest, 0, 0, self._delete)

    async def _describe(self, call: KafkaCall, request: Any) -> Any:
        groups = []
        for name, asked in {one.group_id: one.topics for one in request.groups}.items():
            await pause_if_due()
            try:
                topics = await self._describe_one(call, name, asked)
                groups.append(_Described(group_id=name, topics=topics))
            except FAILURES as why:
                groups.append(_Described(group_id=name, **error_fields(call, why)))
        return DescribeShareGroupOffsetsResponse(groups=groups)

    async def _describe_one(self, call: KafkaCall, group: str, asked: Any) -> list[Any]:
        """Returns a group's response rows for the topics in `asked`, or for all if that is None."""
        api = self._api.share_groups
        if asked is None:
            offsets = await api.describe_offsets(group, None, call.context)
            names = ((kafka_name(topic), [partition]) for topic, partition in offsets)
            numbers_by_topic = await call.merged(
                (name, numbers) for name, numbers in names if name is not None
            )
            topics = await self._topics(call, numbers_by_topic)
        else:
            numbers_by_topic = await call.merged((one.topic_name, one.partitions) for one in asked)
            topics = await self._topics(call, numbers_by_topic)
            offsets = await api.describe_offsets(
                group, _partitions(topics, numbers_by_topic), call.context
            )

        def partition(topic: _NamedTopic, number: int) -> Any:
            result = offsets.get((topic.full_name, number), ShareOffset())
            fields: dict[str, Any] = {}
            if isinstance(result, ShareOffset):
                start, lag = result
            else:
                start, lag = ShareOffset()
                fields = _failure(call, result)
            return _Described.Topic.Partition(
                partition_index=number, start_offset=start, leader_epoch=-1, lag=lag, **fields
            )

        rows = []
        for name, topic in topics.items():
            partitions = await call.rows(
                partition(topic, number) for number in numbers_by_topic[name]
            )
            rows.append(
                _Described.Topic(topic_name=name, topic_id=topic.topic_id, partitions=partitions)
            )
        return rows

    async def _alter(self, call: KafkaCall, request: Any) -> Any:
        starts_by_topic: dict[str, dict[int, int]] = {}
        for requested in request.topics:
            given = ((p.partition_index, p.start_offset) for p in requested.partitions)
            starts_by_topic.setdefault(requested.topic_name, {}).update(await call.rows(given))
        try:
            topics = await self._topics(call, starts_by_topic)
            starts = {
                (topic.full_name, number): start
                for name, topic in topics.items()
                for number, start in starts_by_topic[name].items()
                if topic.full_name
            }
            api = self._api.share_groups
            failures = await api.alter_offsets(request.group_id, starts, call.context)
        except FAILURES as why:
            return AlterShareGroupOffsetsResponse(**error_fields(call, why))

        def partition(topic: _NamedTopic, number: int) -> Any:
            why = failures.get((topic.full_name, number)) if topic.full_name else _UNKNOWN
            return _Altered.Partition(partition_index=number, **_failure(call, why))

        rows = []
        for name, topic in topics.items():
            partitions = await call.rows(
                partition(topic, number) for number in starts_by_topic[name]
            )
            rows.append(_Altered(topic_name=name, topic_id=topic.topic_id, partitions=partitions))
        return AlterShareGroupOffsetsResponse(responses=rows)

    async def _delete(self, call: KafkaCall, request: Any) -> Any:
        try:
            topics = await self._topics(call, [one.topic_name for one in request.topics])
            names = [topic.full_name for topic in topics.values() if topic.full_name]
            api = self._api.share_groups
            failures = await api.delete_offsets(request.group_id, names, call.context)
        except FAILURES as why:
            return DeleteShareGroupOffsetsResponse(**error_fields(call, why))
        responses = await call.rows(
            DeleteShareGroupOffsetsResponse.Topic(
                topic_name=name,
                topic_id=topic_id,
                **_failure(call, failures.get(full_name) if full_name else _UNKNOWN),
            )
            for name, (full_name, topic_id) in topics.items()
        )
        return DeleteShareGroupOffsetsResponse(responses=responses)

    async def _topics(self, call: KafkaCall, names: Iterable[str]) -> dict[str, _NamedTopic]:
        topics = {}
        for name, found in (await find_topics(self._topology, call, names)).items():
            await pause_if_due()
            topic_id = _NO_ID if isinstance(found, RequestRefused) else topic_uuid(found.topic_id)
            try:
                topics[name] = _NamedTopic(topic_name(name), topic_id)
            except RequestRefused:
                topics[name] = _NamedTopic("", _NO_ID)
        return topics


def _partitions(
    topics: Mapping[str, _NamedTopic], wanted: Mapping[str, Collection[int]]
) -> list[PartitionName]:
    named = ((topic.full_name, wanted[name]) for name, topic in topics.items() if topic.full_name)
    return [(name, number) for name, numbers in named for number in numbers]


def _failure(call: KafkaCall, why: Failure | None) -> dict[str, Any]:
    if isinstance(why, RequestRefused) and why.reason == "OFFSET_OUT_OF_RANGE":
        return call.error(why, {})
    return {} if why is None else error_fields(call, why)
