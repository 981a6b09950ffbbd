"""Serves DescribeCluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kafka.protocol import admin as wire

from node.protocols.kafka.authorized_operations import allowed_operations
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.routes import KafkaModule, KafkaRoute

_BROKER_ENDPOINTS = 1


class ClusterRequests(KafkaModule):
    """Describes the nodes."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.DescribeClusterRequest, 0, 2, self._describe_cluster)

    async def _describe_cluster(self, call: KafkaCall, request: Any) -> Any:
        response = wire.DescribeClusterResponse
        if request.endpoint_type != _BROKER_ENDPOINTS:
            code = call.fail(KafkaCode.MISMATCHED_ENDPOINT_TYPE)
            return response(error_code=code, error_message="connect with bootstrap.servers")
        live = self._brokers.live()
        shown = self._brokers.all() if request.include_fenced_brokers else live
        described = response(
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
        if request.include_cluster_authorized_operations:
            described.authorized_operations = await allowed_operations(self._security, call, None)
        return described
