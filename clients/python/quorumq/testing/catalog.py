"""Topics of the broker in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from quorumq import methods
from quorumq.channel import Method
from quorumq.testing.refusing import full_name, one_of
from quorumq.testing.tables import BrokerRefusal, MemoryClock, MemoryPartition, MemoryTopic
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2, records_pb2


class Answer(NamedTuple):
    """What answers a method."""

    method: Method[Any, Any]
    function: Callable[..., Any]


class MemoryCatalog:
    """`endpoint`: where clients are sent."""

    def __init__(self, clock: MemoryClock, endpoint: str) -> None:
        self._clock = clock
        self._endpoint = endpoint
        self._topics: dict[str, MemoryTopic] = {}
        # Dead letters that wait for their topic, by its name, with the partition they come from.
        self._letters: dict[str, list[tuple[int, records_pb2.Record]]] = {}
        self.answers = [
            Answer(methods.GET_METADATA, self._get_metadata),
            Answer(methods.CREATE_TOPIC, self._create_topic),
            Answer(methods.DELETE_TOPIC, self._delete_topic),
            Answer(methods.LIST_OFFSETS, self._list_offsets),
        ]

    def topic(self, name: str, topic_id: str = "") -> MemoryTopic:
        """`topic_id` is checked if there is one."""
        topic = self._topics.get(full_name(name))
        if topic is None:
            raise BrokerRefusal("TOPIC_NOT_FOUND", f"there is no topic {name}")
        if topic_id not in ("", topic.info.topic_id):
            raise BrokerRefusal("TOPIC_REPLACED", f"{name} is {topic.info.topic_id} now")
        return topic

    def store_letter(self, letter: records_pb2.Record, *, topic: str, source: int) -> None:
        """Those of one partition, `source`, stay together. If the topic is not there yet, they are
        stored when it is."""
        found = self._topics.get(full_name(topic))
        if found is None:
            self._letters.setdefault(full_name(topic), []).append((source, letter))
        else:
            partition = found.partitions[source % len(found.partitions)]
            partition.append([letter], self._clock.now_ms())

    async def _get_metadata(self, request: Any, _call: object) -> pb.GetMetadataResponse:
        response = pb.GetMetadataResponse(cluster_id="memory")
        response.nodes.add(node_id=1, client_endpoint=self._endpoint)
        leader = errors_pb2.Leader(node_id=1, client_endpoint=self._endpoint, leader_epoch=1)
        response.controller.CopyFrom(leader)
        for name in request.topics:
            told = response.topics.add(name=name)
            try:
                info = self.topic(name).info
            except BrokerRefusal as refusal:
                told.error.CopyFrom(refusal.error)
                continue
            told.name, told.topic_id, told.hash_slots = info.name, info.topic_id, info.hash_slots
            told.partition_count = info.config.partitions
            told.record_bytes_max = info.config.record_bytes_max
            told.batch_bytes_max = info.config.batch_bytes_max
            told.key_hash = info.config.key_hash
            told.feature_level = info.config.feature_level
            for number in range(info.config.partitions):
                told.partitions.add(partition=number, leader=leader)
        return response

    async def _create_topic(self, request: Any, _call: object) -> pb.CreateTopicResponse:
        config = pb.TopicConfig(partitions=1, record_bytes_max=1 << 20, batch_bytes_max=1 << 20)
        config.MergeFrom(request.config)
        if config.compaction:
            message = "MemoryBroker does not compact topics; use `quorumq dev` to try compaction"
            raise BrokerRefusal("FEATURE_NOT_ENABLED", message)
        if config.protected:
            message = "MemoryBroker does not protect topics; use `quorumq dev` to try protection"
            raise BrokerRefusal("FEATURE_NOT_ENABLED", message)
        info = pb.TopicInfo(
            name=full_name(request.name),
            topic_id=f"topic-{self._clock.new_id()}",
            config=config,
            created_at_ms=self._clock.now_ms(),
            hash_slots=config.partitions * 64,
        )
        partitions = [MemoryPartition(info.topic_id, at) for at in range(config.partitions)]
        known = self._topics.setdefault(info.name, MemoryTopic(info, partitions)).info
        if known.config != config and not request.keep_existing:
            raise BrokerRefusal("ALREADY_EXISTS", f"{request.name} has other settings")
        for source, letter in self._letters.pop(info.name, ()):
            self.store_letter(letter, topic=info.name, source=source)
        return pb.CreateTopicResponse(topic=known, already_existed=known is not info)

    async def _delete_topic(self, request: Any, _call: object) -> pb.DeleteTopicResponse:
        info = self.topic(request.name, request.topic_id).info
        del self._topics[info.name]
        return pb.DeleteTopicResponse(topic_id=info.topic_id)

    async def _list_offsets(self, request: Any, _call: object) -> pb.ListOffsetsResponse:
        partitions = self.topic(request.topic, request.topic_id).partitions
        response = pb.ListOffsetsResponse()
        for query in request.queries:
            offset = one_of(partitions, query.partition).find(query.start)
            response.results.add(partition=query.partition, offset=offset)
        return response
