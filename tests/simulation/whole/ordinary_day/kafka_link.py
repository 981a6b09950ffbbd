"""Plays a Kafka library, which finds leaders and coordinators and repeats what is retriable."""

import asyncio

from kafka import errors
from kafka.protocol.admin import CreateTopicsRequest, DeleteTopicsRequest
from kafka.protocol.consumer.group import OffsetCommitRequest, OffsetFetchRequest
from kafka.protocol.metadata import FindCoordinatorRequest, MetadataRequest

from jepsen.clients.bystanders import Received
from node.protocols.kafka.errors import KafkaCode
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.whole.operations.site import Refused
from tests.simulation.whole.ordinary_day.links import Link, is_serving

_RETRY_BACKOFF_S = 0.1  # the default of `retry.backoff.ms`


class _Retriable(Exception):
    pass


def _check(code):
    if code:
        raise (_Retriable if errors.for_code(code).retriable else Refused)(KafkaCode(code).name)


class Kafka(Link):
    """Asks its own node for metadata, and connects to the nodes that this names."""

    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self._sockets = {}  # by the function that has found their node

    async def open(self):
        self.socket = KafkaCluster.connect(self.cluster, self.node_id)

    async def close(self):
        await super().close()
        for socket, _, _ in self._sockets.values():
            socket.drop()

    async def _leader(self):
        topics = [MetadataRequest.MetadataRequestTopic(name=self.queue)]
        request = MetadataRequest(topics=topics, allow_auto_topic_creation=False)
        (topic,) = (await self.socket.call(request, 9)).topics
        _check(topic.error_code)
        _check(topic.partitions[0].error_code)
        return topic.partitions[0].leader_id

    async def _coordinator(self):
        found = await self.socket.call(FindCoordinatorRequest(key=self.queue, key_type=0), 3)
        _check(found.error_code)
        return found.node_id

    async def _insist(self, find_node, call):
        while True:
            try:
                return await self._call(find_node, call)
            except _Retriable:
                if find_node in self._sockets:
                    self._sockets.pop(find_node)[0].drop()
                await asyncio.sleep(_RETRY_BACKOFF_S)

    async def _call(self, find_node, call):
        if find_node not in self._sockets:
            node = self.cluster.nodes[await find_node()]
            if not is_serving(node):
                raise _Retriable
            socket = KafkaCluster.connect(self.cluster, node.node_id)
            self._sockets[find_node] = socket, node, node.kafka
        socket, node, server = self._sockets[find_node]
        try:
            return await call(socket)
        except ConnectionError:
            if node.kafka is server and not server.node.withdrawal.is_active:
                raise Refused(f"node {node.node_id} closed a connection") from None
            raise _Retriable from None

    async def declare(self, name, *, is_temporary):
        topic = CreateTopicsRequest.CreatableTopic(name, num_partitions=1, replication_factor=-1)
        (created,) = (await self.socket.call(CreateTopicsRequest(topics=[topic]), 7)).topics
        _check(created.error_code)

    async def delete(self, name):
        (deleted,) = (await self.socket.call(DeleteTopicsRequest(topic_names=[name]), 5)).responses
        _check(deleted.error_code)

    async def publish(self, bodies):
        async def produce(socket):
            result = await records.produce(socket, records.batch_of(*bodies), topic=self.queue)
            if result == "closed":
                raise ConnectionResetError
            _check(KafkaCode[result] if isinstance(result, str) else 0)

        await self._insist(self._leader, produce)

    async def subscribe(self):
        async def fetch_offset(socket):
            response = await socket.call(OffsetFetchRequest(group_id=self.queue, topics=None), 7)
            _check(response.error_code)
            return sum(one.partitions[0].committed_offset for one in response.topics)

        self._offset = await self._insist(self._coordinator, fetch_offset)

    async def receive(self):
        async def fetch(socket):
            (found,) = await records.fetch(socket, self._offset, topic=self.queue)
            _check(found.error_code)
            return records.values_in(found)

        values = await self._insist(self._leader, fetch)
        received = [Received(body, at) for at, body in values.items() if at >= self._offset]
        self._offset += len(received)
        return received

    async def acknowledge(self, offsets):
        async def commit(socket):
            _check((await socket.call(request, 8)).topics[0].partitions[0].error_code)

        entry = OffsetCommitRequest.OffsetCommitRequestTopic
        position = entry.OffsetCommitRequestPartition(
            partition_index=0, committed_offset=offsets[-1] + 1
        )
        request = OffsetCommitRequest(
            group_id=self.queue,
            member_id="",
            generation_id_or_member_epoch=-1,
            topics=[entry(name=self.queue, partitions=[position])],
        )
        await self._insist(self._coordinator, commit)
