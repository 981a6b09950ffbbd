"""Finds, creates and deletes the topics that Redis clients see as keys."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import CREATE_TOPIC, DELETE_TOPIC
from node.api.admin.service import AdminService
from node.api.context import RequestContext
from node.api.topics.topology import TopologyApi
from node.base.rpc.errors import RequestRefused, ignoring
from node.messaging.routing.barrier import TopologyBarrier
from node.store.metadata.topics.model import Topic
from node.v1 import definitions_pb2 as own
from quorumq.v1 import admin_pb2 as pb

__all__ = ["StreamKeysApi", "Topic", "key_of_stream"]


def key_of_stream(topic: Topic) -> bytes | None:
    """Returns the key under which a Redis client created the topic, or None if none did."""
    stored = own.StoredRedisKey.FromString(topic.settings)
    return stored.redis_key if stored.HasField("redis_key") else None


class StreamKeysApi:
    """Takes full topic names. The coroutines raise RequestRefused."""

    def __init__(
        self,
        service: AdminService,
        admission: Admission,
        topology: TopologyApi,
        barrier: TopologyBarrier,
    ) -> None:
        self._barrier = barrier
        self._catalog = admission.catalog
        self._topology = topology
        self._definitions = service.definitions
        self._create = admission.change(
            "CreateTopic", self._definitions.define_stream, CREATE_TOPIC
        )
        self._delete = admission.change("DeleteTopic", service.topics.delete_topic, DELETE_TOPIC)

    async def ensure_version(self) -> None:
        """Precedes each use of a key. It also makes deletions wait for this node."""
        with AS_REFUSALS:
            await self._definitions.ensure_streams()
        await self._barrier.join()

    async def catch_up(self, context: RequestContext) -> None:
        """Waits until this node knows all topics that were created or deleted through others."""
        with AS_REFUSALS:
            await self._topology.await_current(context)

    def partitions(self, name: str, context: RequestContext) -> int:
        """Returns 0 unless this node knows the topic and the admitted caller may see it."""
        topic = self._catalog.topic_by_name(name)
        return topic.partitions if topic is not None and context.may_list(name) else 0

    def is_stream(self, name: str) -> bool:
        """Returns whether a Redis client has created a topic for which `partitions` is not 0."""
        topic = self._catalog.topic_by_name(name)
        return topic is not None and key_of_stream(topic) is not None

    def known_topics(self, context: RequestContext) -> list[Topic]:
        """Returns what the admitted caller may see, without waiting for recent changes."""
        return [topic for topic in self._catalog.topics() if context.may_list(topic.name)]

    async def topics(self, namespaces: Collection[str], context: RequestContext) -> list[Topic]:
        topics = await self._topology.all_topics(context)
        return [topic for topic in topics if topic.name.partition("/")[0] in namespaces]

    async def find(self, names: Sequence[str], context: RequestContext) -> list[Topic | None]:
        """Is refused if the caller may not describe one of the topics."""
        found = await self._topology.find_topics(names, context, within_s=1.0, is_for_sending=False)
        for one in found.values():
            if isinstance(one, RequestRefused) and one.reason != "TOPIC_NOT_FOUND":
                raise one
        return [topic if isinstance(topic := found[name], Topic) else None for name in names]

    async def create(self, name: str, key: bytes, context: RequestContext) -> None:
        await self._create(own.DefineStreamRequest(name=name, redis_key=key), context)

    async def delete(self, topic: Topic, context: RequestContext) -> bool:
        """Returns False if another client has deleted it already."""
        request = pb.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
        is_deleted = False
        with ignoring("TOPIC_NOT_FOUND", "TOPIC_REPLACED"):
            await self._delete(request, context)
            is_deleted = True
        # Otherwise, another node could add the next entry to the deleted topic.
        await self._barrier.spread()
        return is_deleted
