"""Implements OwnRemoteStore."""

from __future__ import annotations

from google.protobuf.empty_pb2 import Empty

from cluster import features
from cluster.api import Cluster, PeerError
from node.base.rpc.call import HOLD_S, Call
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.log.tiering.service import CHECK_OWNERSHIP, TAKE_OWNERSHIP
from node.store.metadata.partition_router import PartitionRouter
from quorumq.v1 import admin_pb2 as pb

_CHECK_TIMEOUT_S = 2.0


class AdminRemoteStore:
    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._cluster = cluster
        self._router = router

    async def own_remote_store(
        self, request: pb.OwnRemoteStoreRequest, call: Call
    ) -> pb.OwnRemoteStoreResponse:
        await self._router.ensure_cluster_version(features.REMOTE_OWNERS)
        calls = self._cluster.calls
        try:
            response = await calls.ask_member(
                self._cluster.node_id, TAKE_OWNERSHIP, request, HOLD_S
            )
        except PeerError as error:
            raise RequestRefused(error.code, error.message) from error
        # A health check right after the call must not show the former state.
        await ask_each(
            self._cluster.catalog.members(),
            lambda member: calls.try_ask(
                member.node_id, CHECK_OWNERSHIP, Empty(), _CHECK_TIMEOUT_S
            ),
        )
        return response
