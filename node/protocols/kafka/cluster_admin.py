"""Serves DescribeCluster and ListPartitionReassignments."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kafka.protocol import admin as wire

from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.routes import KafkaModule, KafkaParts, KafkaRoute
from node.protocols.kafka.topic_lookup import visible_topics

_BROKER_ENDPOINTS = 1
_MovingTopic = wire.ListPartitionReassignmentsResponse.OngoingTopicReassignment


class ClusterRequests(KafkaModule):
    """Describes the nodes, and the replicas that are moving between them."""

    def __init__(self, parts: KafkaParts) -> None:
        self._topology = parts.api.admin.topology
        self._brokers = parts.brokers

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeClusterRequest, 0, 2, self._describe_cluster)
        yield KafkaRoute(wire.ListPartitionReassignmentsRequest, 0, 0, self._list_reassignments)

    async def _describe_cluster(self, call: KafkaCall, request: Any) -> Any:
        response = wire.DescribeClusterResponse
        if request.endpoint_type != _BROKER_ENDPOINTS:
            code = call.fail(KafkaCode.MISMATCHED_ENDPOINT_TYPE)
            return response(error_code=code, error_message="connect with bootstrap.servers")
        live = self._brokers.live()
        shown = self._brokers.all() if request.include_fenced_brokers else live
        return response(
            error_message=None,
            cluster_id=self._topology.cluster_id,
            controller_id=self._brokers.controller(live),
            brokers=[
                response.DescribeClusterBroker(
                    broker_id=node_id,
                    host=host,
                    port=port,
                    rack=rack,
                    is_fenced=node_id not in live,
                )
                for node_id, host, port, rack in shown.values()
            ],
        )

    async def _list_reassignments(self, call: KafkaCall, request: Any) -> Any:
        topics = await visible_topics(self._topology, call)
        asked = {topic.name: topic.partition_indexes for topic in request.topics or ()}
        rows = []
        for name, topic in topics.items():
            if request.topics is not None and name not in asked:
                continue
            partitions = [
                _MovingTopic.OngoingPartitionReassignment(
                    partition_index=index,
                    replicas=list(dict.fromkeys(desired + present)),
                    adding_replicas=[node_id for node_id in desired if node_id not in present],
                    removing_replicas=[node_id for node_id in present if node_id not in desired],
                )
                for index, (present, desired) in self._topology.moves(topic).items()
                if request.topics is None or index in asked[name]
            ]
            if partitions:
                rows.append(_MovingTopic(name=name, partitions=partitions))
        return wire.ListPartitionReassignmentsResponse(error_message=None, topics=rows)
