"""Creates and alters topics together with their Kafka configs or their Redis key."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from google.protobuf.empty_pb2 import Empty

from node.api.admin.partitions import AdminPartitions
from node.api.admin.placement import AdminPlacement
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.log.topics import AdminTopics
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.former_queues import with_former_queue
from node.store.metadata.partition_router import full_name
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.kafka_configs import with_kafka_configs
from node.store.metadata.topics.model import SETTINGS_BYTES_MAX, Topic
from node.v1 import definitions_pb2 as own
from quorumq.v1 import admin_pb2 as pb


@dataclass(eq=False, repr=False)
class TopicDefinitions:
    """Extends the catalog commands of AdminTopics with what Kafka and Redis clients define."""

    access: CatalogAccess
    topics: AdminTopics
    placement: AdminPlacement
    partitions: AdminPartitions

    async def define_topic(
        self, request: own.DefineTopicRequest, call: Call
    ) -> pb.CreateTopicResponse:
        await self.access.current(Deadline.of(call))

        def amend(command: t.CreateTopic) -> t.CreateTopic:
            if request.assignments:
                placed = self.placement.replica_sets_for(
                    request.assignments, command.replication_factor
                )
                assignment = tuple(n for nodes in placed for n in nodes)
                command = replace(command, assignment=assignment, is_shared=False)
            settings = command.settings
            if request.former_queue.name:
                settings = with_former_queue(settings, request.former_queue)
            return replace(command, settings=_settings(settings, request.kafka_configs))

        create = pb.CreateTopicRequest(
            name=request.name, config=request.config, validate_only=request.validate_only
        )
        if request.assignments:
            create.config.placement = pb.PLACEMENT_DEDICATED
        return await self.topics.create_topic(create, call, amend=amend)

    async def define_stream(self, request: own.DefineStreamRequest, call: Call) -> Empty:
        """Creates a Redis stream. Raises RequestRefused ALREADY_EXISTS if the name is taken."""
        name = full_name(request.name)
        key_field = own.StoredRedisKey(redis_key=request.redis_key).SerializeToString()
        config = pb.TopicConfig(record_bytes_max=BYTES_LIMIT)  # Redis accepts even more.

        def make() -> t.CreateTopic:
            command = self.topics.create_command(name, config, prefers_shared=True)
            # Concatenating serialized protobuf messages merges their fields.
            return replace(command, settings=command.settings + key_field)

        await self.access.create(make, t.TopicCreated, Deadline.of(call))
        return Empty()

    async def configure_topic(self, request: own.ConfigureTopicRequest, call: Call) -> Empty:
        alter = pb.AlterTopicRequest(
            config=request.config,
            update_mask=request.update_mask,
            validate_only=request.validate_only,
        )

        def make() -> t.AlterTopic:
            topic = self.access.topic_here(request.name, request.topic_id)
            if topic.settings_version != request.settings_version:
                text = f"the settings of {topic.name} were changed at the same time"
                raise RequestRefused("OPERATION_CONFLICT", text, retriable=True)
            _, command = self.topics.alter_command(topic.name, topic.topic_id, alter)
            return replace(command, settings=_settings(command.settings, request.kafka_configs))

        deadline = Deadline.of(call)
        await self.topics.prepare_alteration(request.name, request.topic_id, alter, deadline)
        if request.validate_only:
            make()
            return Empty()
        await self.access.command(make, t.TopicAltered, deadline)
        if request.deletes_remote:
            await self._delete_remote(self.access.topic_here(request.name, request.topic_id), call)
        return Empty()

    async def _delete_remote(self, topic: Topic, call: Call) -> None:
        if ends := await self.topics.tiering.ends(topic, Deadline.of(call)):
            request = pb.DeleteRecordsRequest(
                topic=topic.name, topic_id=topic.topic_id, before=ends
            )
            await self.partitions.delete_records(request, call)


def _settings(settings: bytes, configs: Sequence[own.KafkaConfig]) -> bytes:
    settings = with_kafka_configs(settings, configs)
    if len(settings) > SETTINGS_BYTES_MAX:
        text = f"the configs of a topic may have {SETTINGS_BYTES_MAX} bytes, not {len(settings)}"
        raise RequestRefused("BAD_CONFIG", text)
    return settings
