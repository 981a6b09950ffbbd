"""Answers Metadata, which decides the node that a client uses for each partition.

Every node serves every partition, so the leader is only the cheapest choice. A client asks again at
once when it loses a connection, but then only about once a second. The first answer after a failure
therefore waits briefly for the election, and names no leader that this node knows to be gone.

A node is *cut off* while it cannot reach a majority. It then lists all nodes, reachable or not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

from kafka.protocol.metadata import MetadataRequest, MetadataResponse

from node.api.topics.topology import PartitionReplicas, Topic
from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.admin.topic_configs import new_configs
from node.protocols.kafka.authorized_operations import allowed_operations
from node.protocols.kafka.brokers import BrokerAddress, KafkaBrokers
from node.protocols.kafka.errors import KafkaCode, code_of
from node.protocols.kafka.names import topic_name, topic_uuid
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import find_topics, names_by_uuid, visible_topics
from quorumq.v1 import admin_pb2 as pb

ELECTION_WAIT_S = 0.5
# An unreachable node stays listed this long. If the answer that names a new leader also dropped the
# old one, librdkafka would wait for its next scan.
LOST_BROKER_S = 5.0
CREATIONS_MAX = 20  # The client asks again for the other topics of its request.
_CREATION_MS = 5_000
_KAFKA_INTERNAL = ("__consumer_offsets", "__transaction_state", "__share_group_state")

_TopicRow = MetadataResponse.MetadataResponseTopic
_PartitionRow = _TopicRow.MetadataResponsePartition


class MetadataRequests(KafkaModule):
    """Describes nodes and topics, and creates missing topics on request."""

    def __init__(self, server: ProtocolServer, brokers: KafkaBrokers) -> None:
        """`brokers` are those of `kafka_listen`, which include those of every other listener."""
        super().__init__(server)
        self._brokers = brokers
        self._response_count = 0  # rotates the choice of `_substitute_leader`
        self._listed_until: dict[int, float] = {}  # by node id

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(MetadataRequest, 0, 12, self._metadata, is_urgent=True)

    def start(self) -> None:
        self._server.tasks.start(self._watch_brokers(), name="brokers")

    async def _watch_brokers(self) -> None:
        """Keeps `_listed_until` current while no client asks."""
        async for _ in every(1.0, at_once=True):
            self._listed_brokers(self._brokers)

    def _listed_brokers(self, brokers: KafkaBrokers) -> list[BrokerAddress]:
        """Returns the nodes that are reachable, or were until a moment ago."""
        now = asyncio.get_running_loop().time()
        known = self._listed_until
        self._listed_until = {node_id: until for node_id, until in known.items() if until > now}
        self._listed_until.update(dict.fromkeys(brokers.live(), now + LOST_BROKER_S))
        return [b for b in brokers.all().values() if b.node_id in self._listed_until]

    async def _metadata(self, call: KafkaCall, request: Any) -> Any:
        election = Deadline(ELECTION_WAIT_S)
        call.limit_time(int(ELECTION_WAIT_S * 1000))
        topics, rows = await self._requested_topics(call, request)
        for topic in topics.values():
            if isinstance(topic, Topic) and election.left_s():
                await self._topology.await_leaders(topic, election)
        # A client that was told of this node alone could never find the majority.
        is_cut_off = call.brokers.is_cut_off()
        brokers = call.brokers.all() if is_cut_off else call.brokers.live()
        self._response_count += 1
        for name, topic in topics.items():
            if isinstance(topic, Topic):
                rows.append(self._topic_row(name, topic, brokers, is_cut_off=is_cut_off))
                if request.include_topic_authorized_operations:
                    allowed = await allowed_operations(self._security, call, topic.name)
                    rows[-1].authorized_operations = allowed
            else:
                rows.append(_TopicRow(error_code=call.fail(topic), name=name))
            await pause_if_due()
        listed = brokers.values() if is_cut_off else self._listed_brokers(call.brokers)
        response = MetadataResponse(
            brokers=[MetadataResponse.MetadataResponseBroker(**b._asdict()) for b in listed],
            cluster_id=self._topology.cluster_id,
            controller_id=call.brokers.controller(brokers),
            topics=rows,
        )
        if request.include_cluster_authorized_operations:
            response.authorized_operations = await allowed_operations(self._security, call, None)
        return response

    async def _requested_topics(
        self, call: KafkaCall, request: Any
    ) -> tuple[Mapping[str, Topic | KafkaCode], list[Any]]:
        """Returns the topic or the error for each name, and the rows for unknown topic ids."""
        asks_for_all = request.topics is None or (call.version == 0 and not request.topics)
        if asks_for_all:
            return await visible_topics(self._topology, call), []
        names, error_rows = await self._names(call, request.topics)
        topics = await self._find(call, names)
        if request.allow_auto_topic_creation and self._config.kafka_auto_create_topics:
            topics = await self._create_missing(call, topics)
        return topics, error_rows

    async def _names(self, call: KafkaCall, asked: list[Any]) -> tuple[list[str], list[Any]]:
        """Returns the names that are asked for, and an error row for each unknown topic id."""
        rows: list[Any] = []
        names = [topic.name for topic in asked if topic.name is not None and not topic.topic_id]
        if len(names) < len(asked):
            names_by_id = await names_by_uuid(self._topology, call)
            for topic in asked:
                if topic.topic_id in names_by_id:
                    names.append(names_by_id[topic.topic_id])
                elif topic.topic_id or topic.name is None:
                    code = call.fail(KafkaCode.UNKNOWN_TOPIC_ID)
                    name = None if call.version >= 12 else ""
                    rows.append(_TopicRow(error_code=code, name=name, topic_id=topic.topic_id))
                await pause_if_due()
        return names, rows

    async def _find(self, call: KafkaCall, names: Iterable[str]) -> dict[str, Topic | KafkaCode]:
        topics = await find_topics(
            self._topology, call, names, within_s=ELECTION_WAIT_S, is_for_sending=True
        )
        rows = (
            (name, one if isinstance(one, Topic) else _code(one)) for name, one in topics.items()
        )
        return dict(await call.rows(rows))

    async def _create_missing(
        self, call: KafkaCall, topics: Mapping[str, Topic | KafkaCode]
    ) -> dict[str, Topic | KafkaCode]:
        missing = (
            name
            for name, topic in topics.items()
            if topic is KafkaCode.UNKNOWN_TOPIC_OR_PARTITION and name not in _KAFKA_INTERNAL
        )
        call.limit_time(_CREATION_MS)
        config = new_configs({}, partitions=self._config.kafka_default_partitions).settings
        created = []
        refusals = {}
        for name in islice(missing, CREATIONS_MAX):
            try:
                request = pb.CreateTopicRequest(name=topic_name(name), config=config)
                await self._api.admin.create_topic(request, call.context)
            except RequestRefused as refused:
                if refused.reason != "ALREADY_EXISTS":
                    refusals[name] = _code(refused)
                    continue
            created.append(name)
        return {**topics, **refusals, **await self._find(call, created)}

    def _topic_row(
        self, name: str, topic: Topic, brokers: Mapping[int, BrokerAddress], *, is_cut_off: bool
    ) -> Any:
        partitions = []
        for index, partition in enumerate(self._topology.partition_replicas(topic)):
            leader = partition.leader
            if leader not in brokers:
                leader = self._substitute_leader(index, partition, brokers, is_cut_off=is_cut_off)
            partitions.append(
                _PartitionRow(
                    error_code=0,
                    partition_index=index,
                    leader_id=leader,
                    leader_epoch=-1,
                    replica_nodes=partition.replicas,
                    isr_nodes=partition.live_voters,
                    offline_replicas=[
                        n for n in partition.replicas if n not in partition.live_replicas
                    ],
                )
            )
        return _TopicRow(name=name, topic_id=topic_uuid(topic.topic_id), partitions=partitions)

    def _substitute_leader(
        self,
        index: int,
        partition: PartitionReplicas,
        brokers: Mapping[int, BrokerAddress],
        *,
        is_cut_off: bool,
    ) -> int:
        """Chooses a node for a partition whose leader is unknown or has no Kafka port."""
        if is_cut_off and not partition.leader:
            # The client may reach nodes that this one cannot. Each answer tries another one.
            live = self._brokers.live()
            if others := [node_id for node_id in brokers if node_id not in live]:
                return others[self._response_count % len(others)]
        nodes = [node_id for node_id in partition.live_replicas if node_id in brokers] or list(
            brokers
        )
        return nodes[index % len(nodes)]


def _code(refused: RequestRefused) -> KafkaCode:
    return KafkaCode.LEADER_NOT_AVAILABLE if refused.error.retriable else code_of(refused)
