"""Serves DescribeCluster, DescribeLogDirs and AlterReplicaLogDirs.

A node has one log directory, its `data_dir`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from kafka.protocol import admin as wire

from node.api.topics.topology import Topic
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.authorized_operations import allowed_operations
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.names import kafka_name
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import cluster_failure, find_topics

_BROKER_ENDPOINTS = 1

_Directory = wire.DescribeLogDirsResponse.DescribeLogDirsResult
_StoredTopic = _Directory.DescribeLogDirsTopic
_MovedTopic = wire.AlterReplicaLogDirsResponse.AlterReplicaLogDirTopicResult


class ClusterRequests(KafkaModule):
    """Describes the nodes, and the replicas on this one."""

    @cached_property
    def _path(self) -> str:
        return str(self._config.data_dir.absolute()).encode(errors="replace").decode()

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeClusterRequest, 0, 2, self._describe_cluster)
        yield KafkaRoute(wire.DescribeLogDirsRequest, 1, 5, self._describe_log_dirs)
        yield KafkaRoute(wire.AlterReplicaLogDirsRequest, 1, 2, self._alter_log_dirs)

    async def _describe_cluster(self, call: KafkaCall, request: Any) -> Any:
        response = wire.DescribeClusterResponse
        if request.endpoint_type != _BROKER_ENDPOINTS:
            code = call.fail(KafkaCode.MISMATCHED_ENDPOINT_TYPE)
            return response(error_code=code, error_message="connect with bootstrap.servers")
        live = call.brokers.live()
        shown = call.brokers.all() if request.include_fenced_brokers else live
        broker = response.DescribeClusterBroker
        described = response(
            error_message=None,
            cluster_id=self._topology.cluster_id,
            controller_id=call.brokers.controller(live),
            brokers=[
                broker(broker_id=node, host=host, port=port, rack=rack, is_fenced=node not in live)
                for node, host, port, rack in shown.values()
            ],
        )
        if request.include_cluster_authorized_operations:
            described.authorized_operations = await allowed_operations(self._security, call, None)
        return described

    async def _describe_log_dirs(self, call: KafkaCall, request: Any) -> Any:
        try:
            storage = await self._definitions.local_storage(call.context)
        except RequestRefused as refused:
            code = cluster_failure(call, refused)["error_code"]
            return wire.DescribeLogDirsResponse(error_code=code, results=[])
        asked = {(one.topic, index) for one in request.topics or () for index in one.partitions}
        rows = []
        for full_name, sizes in storage.partition_bytes.items():
            name = kafka_name(full_name)
            partitions = [
                _StoredTopic.DescribeLogDirsPartition(
                    partition_index=index, partition_size=size, offset_lag=0, is_future_key=False
                )
                for index, size in sizes.items()
                if request.topics is None or (name, index) in asked
            ]
            if name is not None and partitions:
                rows.append(_StoredTopic(name=name, partitions=partitions))
            await pause_if_due()
        directory = _Directory(
            log_dir=self._path,
            topics=rows,
            total_bytes=storage.total_bytes,
            usable_bytes=storage.free_bytes,
            is_cordoned=not self._topology.takes_replicas(self._config.node_id),
        )
        return wire.DescribeLogDirsResponse(results=[directory])

    async def _alter_log_dirs(self, call: KafkaCall, request: Any) -> Any:
        """Accepts a move to a replica's present directory, as in the rollback plans of tools."""
        asked = [(one.path, topic) for one in request.dirs for topic in one.topics]
        topics = {}
        failure = KafkaCode.NONE
        try:
            await self._definitions.require_cluster_admin("AlterReplicaLogDirs", call.context)
            topics = await find_topics(self._topology, call, {t.name: None for _, t in asked})
        except RequestRefused as refused:
            failure = cluster_failure(call, refused)["error_code"]
        here = {name: self._partitions_here(topic) for name, topic in topics.items()}
        rows = []
        for path, topic in asked:
            row = _MovedTopic.AlterReplicaLogDirPartitionResult
            partitions = []
            for index in topic.partitions:
                code = failure
                if not code and path != self._path:
                    code = KafkaCode.LOG_DIR_NOT_FOUND
                elif not code and index not in here[topic.name]:
                    code = KafkaCode.REPLICA_NOT_AVAILABLE
                partitions.append(row(partition_index=index, error_code=call.fail(code)))
                await pause_if_due()
            rows.append(_MovedTopic(topic_name=topic.name, partitions=partitions))
            await pause_if_due()
        return wire.AlterReplicaLogDirsResponse(results=rows)

    def _partitions_here(self, topic: Topic | RequestRefused) -> set[int]:
        partitions = self._topology.partition_replicas(topic) if isinstance(topic, Topic) else []
        return {
            n
            for n, partition in enumerate(partitions)
            if self._config.node_id in partition.replicas
        }
