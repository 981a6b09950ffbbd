"""Serves OpenProducer. A named producer's new epoch reaches every partition before the reply."""

from __future__ import annotations

import asyncio

from cluster.api import Cluster
from cluster.controller import commands as c
from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.partition.commands import OpenProducer, ProducerOpened
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.public_reasons import public_reason
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import Topic, is_topic_name
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.replica.local import LocalReplica
from quorumq.v1 import messaging_pb2 as pb

TOPICS_MAX = 100
_AT_ONCE = 64  # partitions asked at a time


class ProducerService:
    """Issues producer identities and fences the earlier epochs of named producers."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, counters: NodeCounters) -> None:
        self._controller = cluster.controller
        self._producer_ids = ProducerIds(cluster)
        self._router = router
        self._counters = counters
        self._open = router.offer(
            "partition.open_producer",
            _open_in_partition,
            changes=True,
        )

    async def open_producer(
        self,
        request: pb.OpenProducerRequest,
        call: Call,
        *,
        owner: str = "",
        takes_over: bool = False,
    ) -> pb.OpenProducerResponse:
        """Returns an identity, or raises RequestRefused. A nameless one is new, so nothing has to
        be fenced. See OpenNamedProducer for `owner` and `takes_over`."""
        deadline = Deadline.of(call)
        if not 1 <= len(request.topics) <= TOPICS_MAX:
            raise bad_request(
                "topics", f"{len(request.topics)} given, 1 to {TOPICS_MAX} are allowed"
            )
        topics = [await self._router.topic(name, None, deadline) for name in request.topics]
        topics = list({topic.number: topic for topic in topics}.values())
        named = request.HasField("name")
        if named:
            producer_id, epoch = await self._named(request.name, owner, takes_over, deadline)
        else:
            timeout_ms = max(1, int(deadline.left_s() * 1000))
            producer_id = await self._producer_ids.next(timeout_ms=timeout_ms)
            epoch = 1
        response = _opened(producer_id, epoch, topics)
        while named:
            await self._fence(response, topics, deadline)
            # Repeat if partitions were added meanwhile, or an older epoch could write to them.
            topics = await self._router.settled(topics, deadline)
            if sum(topic.partitions for topic in topics) == len(response.partitions):
                break
            response = _opened(producer_id, epoch, topics)
        self._counters.producers_opened += 1
        return response

    async def _named(
        self, name: str, owner: str, takes_over: bool, deadline: Deadline
    ) -> tuple[int, int]:
        full = name if "/" in name else f"default/{name}"
        if not is_topic_name(full):
            raise RequestRefused("BAD_NAME", f"{name!r} is no producer name: [namespace/]name")
        reply = await self._controller.propose(
            t.OpenNamedProducer(name=full, owner=owner, takes_over=takes_over),
            timeout_ms=max(1, int(deadline.left_s() * 1000)),
        )
        if isinstance(reply, c.CatalogRefused):
            raise RequestRefused(public_reason(reply.reason), reply.message)
        assert isinstance(reply, t.NamedProducerOpened), f"{reply!r}"
        return reply.producer_id, reply.epoch

    async def _fence(
        self, response: pb.OpenProducerResponse, topics: list[Topic], deadline: Deadline
    ) -> None:
        by_name = {topic.name: topic for topic in topics}
        room = asyncio.Semaphore(_AT_ONCE)
        identity = pb.ProducerIdentity(producer_id=response.producer_id, epoch=response.epoch)

        async def fence(row: pb.ProducerPartition) -> None:
            group_id = by_name[row.topic].group_ids[row.partition]
            async with room:
                row.MergeFrom(await self._router.ask(group_id, self._open, identity, deadline))

        async with TaskGroup("open producer") as tasks:
            for row in response.partitions:
                tasks.start(fence(row), name=f"fence {row.topic}/{row.partition}")


def _opened(producer_id: int, epoch: int, topics: list[Topic]) -> pb.OpenProducerResponse:
    response = pb.OpenProducerResponse(producer_id=producer_id, epoch=epoch)
    for topic in topics:
        for partition in range(topic.partitions):
            response.partitions.add(topic=topic.name, topic_id=topic.topic_id, partition=partition)
    return response


async def _open_in_partition(
    local: LocalReplica, request: pb.ProducerIdentity
) -> pb.ProducerPartition:
    stamp = local.store.stamp()
    reply = await propose(local, OpenProducer(stamp, request.producer_id, request.epoch))
    assert isinstance(reply, ProducerOpened), f"{reply!r}"
    return pb.ProducerPartition(
        partition=local.partition,
        last_sequence=reply.last_sequence,
        last_offset=reply.last_offset,
        producer_state=reply.producer_state,
    )
