"""Serves gRPC health checks and reflection.

The empty service name is SERVING while the process runs. The named services are SERVING while the
node knows the controller's leader, receives catalog updates, is not draining and has not withdrawn
because of its disk. `/readyz` guides rolling restarts, so it also waits until the node's replicas
have caught up.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import SERVICE_NAME
from grpc_health.v1.health import aio as health

from cluster.api import Cluster
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.background.timing import wait_at_most
from node.protocols.grpc.reflection import add_reflection
from quorumq import methods
from quorumq.channel import Method

_METHODS = [one for one in vars(methods).values() if isinstance(one, Method)]
_SERVICES = sorted({method.path.split("/")[1] for method in _METHODS})
_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
_RECHECK_S = 1.0
# After this long without a controller leader, or a pause of the process, replicas may be behind.
_ABSENCE_S = 5.0


class Health:
    """Tracks whether this process is ready, for gRPC health checks, `/readyz` and metrics."""

    def __init__(
        self, ready_delay_s: float = 0.0, is_node_ready: Callable[[], bool] = lambda: True
    ) -> None:
        """`is_node_ready` returns the supervisor's verdict on all workers of the node."""
        self._is_node_ready = is_node_ready
        self._ready_delay_s = ready_delay_s
        self._servicer = health.HealthServicer()
        self._draining = False
        self.is_ready = False
        self.has_been_ready = asyncio.Event()
        self.awaited = ""  # names some groups that this process has yet to catch up with

    def add_to(self, server: grpc.aio.Server) -> None:
        health_pb2_grpc.add_HealthServicer_to_server(self._servicer, server)
        add_reflection(server, (*_SERVICES, SERVICE_NAME))

    async def follow(
        self, cluster: Cluster, advertised: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Keeps the health status up to date until it is cancelled."""
        await self._servicer.set("", _SERVING)
        await cluster.controller.await_served_version()  # An empty catalog is below it too.
        if advertised is not None:
            await advertised()  # Other nodes can send Kafka clients here only after that.
        delay_s = self._ready_delay_s
        now = asyncio.get_running_loop().time
        healthy_at = now()
        while True:
            leader = cluster.leader_of(CONTROLLER_GROUP_ID)
            is_healthy = leader is not None and cluster.follows_controller
            if cluster.disk.withdrawal.is_active:
                is_healthy = False
                healthy_at = -math.inf  # Its replicas fall behind, however soon it returns.
            if is_healthy and delay_s:
                await self._set_ready(False)
                await asyncio.sleep(delay_s)
                delay_s = 0.0
                continue
            if is_healthy:
                if now() - healthy_at > _ABSENCE_S:
                    cluster.readiness.reset()
                    self.awaited = "the controller"
                self.awaited = await cluster.readiness.check()
                healthy_at = now()
            await self._set_ready(is_healthy)
            await wait_at_most(_RECHECK_S, cluster.leader_change(CONTROLLER_GROUP_ID, leader))

    async def drain(self, *, delay_s: float = 0.0) -> None:
        """Reports from now on that the node is not ready.

        If it was ready, this waits for `delay_s`, so that load balancers can withdraw it.
        """
        was_ready = self.is_ready
        self._draining = True
        await self._set_ready(False)
        if was_ready and delay_s:
            await asyncio.sleep(delay_s)

    async def _set_ready(self, is_healthy: bool) -> None:
        self.is_ready = is_healthy and not self._draining
        if self.is_ready:
            self.has_been_ready.set()
        await self.publish()

    async def publish(self) -> None:
        """Updates the gRPC health status. Call it when `is_node_ready` has changed."""
        for service in _SERVICES:
            is_serving = self.is_ready and self._is_node_ready()
            await self._servicer.set(service, _SERVING if is_serving else _NOT_SERVING)
