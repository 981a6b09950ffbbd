"""Assembles the HTTP port of a node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from aiohttp import web

from cluster.tasks import TaskGroup
from node.console import static_root
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ServerParts
from node.protocols.http.administration import administration_endpoints
from node.protocols.http.amqp_publishing import amqp_publish_endpoint
from node.protocols.http.connection import ApiConnection, route_if_shallow
from node.protocols.http.exchange import JsonEndpoint
from node.protocols.http.openapi import openapi_endpoint
from node.protocols.http.pipeline import RequestPipeline
from node.protocols.http.producing import produce_endpoint
from node.protocols.http.queues import QueueEndpoints
from node.protocols.http.rabbitmq.call import Handler
from node.protocols.http.rabbitmq.routes import ManagementApi
from node.protocols.http.reading import read_endpoint
from node.protocols.http.server import HttpServer
from node.protocols.http.sessions import BrowserSessions


class HttpAdapter(HttpServer):
    """Serves the JSON API, RabbitMQ's management API and the console on one port."""

    def __init__(
        self,
        node: ServerParts,
        port: Port,
        console_endpoints: Iterable[JsonEndpoint],
        import_definitions: Handler,
    ) -> None:
        """The caller provides the handlers that need the engine for definitions, a higher layer."""
        super().__init__(
            "http",
            node,
            port,
            endpoints=(node.config.http_listen,),
            idle_ms=node.config.http_idle_ms,
            on_count=partial(setattr, node.counters, "http_connections_now"),
        )
        api = node.api
        sessions = BrowserSessions(node)
        self._tasks = TaskGroup("http", on_failure=node.on_failure)
        self._pipeline = RequestPipeline(self, sessions, ManagementApi(self, import_definitions))
        endpoints = (
            produce_endpoint(api),
            read_endpoint(api),
            *QueueEndpoints(api, self._tasks).endpoints(),
            amqp_publish_endpoint(api),
            *console_endpoints,
            *sessions.endpoints(),
            *administration_endpoints(api),
            openapi_endpoint(node.version),
        )
        application = self._pipeline.application(endpoints, static_root())
        self._runner = web.AppRunner(application, handler_cancellation=True, shutdown_timeout=1.0)

    async def start(self, endpoint: str) -> None:
        await self._runner.setup()
        server = self._runner.server
        assert server is not None
        server.request_handler = partial(route_if_shallow, server.request_handler)
        await super().start(endpoint)

    async def close(self, *, grace_s: float) -> None:
        await super().close(grace_s=grace_s)
        if self._runner.server is not None:
            await self._runner.cleanup()
        await self._tasks.cancel_and_wait()
        self._pipeline.close()

    def new_connection(self) -> asyncio.Protocol:
        assert self._runner.server is not None
        return ApiConnection(self._runner.server, self.node)
