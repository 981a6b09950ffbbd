"""Defines the calls that list and close connections, and what adapters provide for them."""

from __future__ import annotations

from collections.abc import Iterable

from node.api.access.admission import Admission
from node.api.access.rules import ADMIN_CLUSTER, AUTHENTICATED, AccessRule
from node.api.admin.connections.activity import ClientActivity
from node.api.admin.connections.model import (
    NAME_LENGTH_MAX,
    ConsumerState,
    LiveConnection,
    TrafficCounts,
    client_text,
)
from node.api.admin.connections.service import AdminConnections, no_connection
from node.api.auth.permissions import Action, Permission
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.messaging.queues.replicated.directory import QueueDirectory
from node.store.metadata.topics.names import escape
from node.v1.connections_pb2 import SessionEviction
from quorumq.v1 import connections_pb2 as pb

__all__ = [
    "NAME_LENGTH_MAX",
    "ClientActivity",
    "ConnectionApi",
    "ConsumerState",
    "LiveConnection",
    "TrafficCounts",
    "client_text",
]

_FILTER = AccessRule(None, "filter.topic")
_SEE_ALL = Permission(Action.DESCRIBE)


class ConnectionApi:
    """Offers the RPCs that take the messages of connections.proto, as part of `AdminApi`."""

    def __init__(self, service: AdminConnections, admission: Admission) -> None:
        self._service = service
        self._queues = QueueDirectory(admission.catalog)
        query = admission.query
        self.list_connections = query("ListConnections", self._list_connections, _FILTER)
        self.list_consumers = query("ListConsumers", self._list_consumers, _FILTER)
        self.describe_connection = query("DescribeConnection", self._describe, AUTHENTICATED)
        self.close_connection = admission.change("CloseConnection", self._close, ADMIN_CLUSTER)

    async def disconnect_session(self, eviction: SessionEviction) -> int:
        """Closes the connections that use a session, and counts them. It checks no right."""
        return await self._service.close_session(eviction)

    async def count_in_virtual_host(self, namespace: str) -> int:
        """Counts the connections to a virtual host on the nodes that answer. It checks no right.

        Only AMQP treats the default namespace as a virtual host.
        """
        total = 0
        for protocol in ("amqp",) if namespace == DEFAULT_NAMESPACE else ("amqp", "stomp", "mqtt"):
            wanted = pb.ConnectionFilter(protocol=protocol, namespace=namespace)
            request = pb.ListConnectionsRequest(filter=wanted, page_size=1)
            total += (await self._service.list_connections(request)).total
        return total

    async def _list_connections(
        self, request: pb.ListConnectionsRequest, context: RequestContext
    ) -> pb.ListConnectionsResponse:
        if not (self._sees_all(request.filter, context) or _limit_to_own(request.filter, context)):
            return pb.ListConnectionsResponse()
        response = await self._service.list_connections(request)
        _redact(context, response.connections)
        return response

    async def _list_consumers(
        self, request: pb.ListConsumersRequest, context: RequestContext
    ) -> pb.ListConsumersResponse:
        wanted = request.filter
        is_visible = self._sees_all(wanted, context) or self._may_describe(wanted, context)
        if not (is_visible or _limit_to_own(wanted, context)):
            return pb.ListConsumersResponse()
        response = await self._service.list_consumers(request)
        _redact(context, (one.connection for one in response.consumers), response.consumers)
        return response

    async def _describe(
        self, request: pb.DescribeConnectionRequest, context: RequestContext
    ) -> pb.DescribeConnectionResponse:
        response = await self._service.describe(request)
        if response.connection.user != context.principal.name and not context.has(_SEE_ALL):
            raise no_connection(request.connection_id)
        _redact(context, [response.connection], response.consumers)
        return response

    async def _close(
        self, request: pb.CloseConnectionRequest, context: RequestContext
    ) -> pb.CloseConnectionResponse:
        by = f"{context.principal.name} at {context.client_host()}"
        return await self._service.close(request, by=by, through=context.client)

    def _sees_all(self, wanted: pb.ConnectionFilter, context: RequestContext) -> bool:
        """Returns whether the caller may list every user's connections with this filter. A filter
        must not reveal who consumes from a topic or queue that a deny entry hides."""
        if not context.has(_SEE_ALL):
            return False
        names_source = wanted.topic or wanted.subscription or wanted.queue
        return not names_source or context.may_list_all() or self._may_describe(wanted, context)

    def _may_describe(self, wanted: pb.ConnectionFilter, context: RequestContext) -> bool:
        """Returns whether the caller has a right on the one source that the filter selects."""
        if wanted.topic:
            topic = context.qualify(wanted.topic)
            return context.has(Permission(Action.DESCRIBE, topic, wanted.subscription or None))
        if not (wanted.queue and wanted.namespace):
            return False
        queue = self._queues.get(f"{wanted.namespace}/{escape(wanted.queue)}")
        return queue is not None and context.may_list(queue.topic, queue.subscription)


def _redact(
    context: RequestContext,
    connections: Iterable[pb.ConnectionInfo],
    consumers: Iterable[pb.ConsumerInfo] = (),
) -> None:
    """Removes names that the caller may not know. A proxy can send the requests of several users
    through one connection, so even the caller's own may have consumed for others."""
    if context.may_list_all():
        return
    for connection in connections:
        connection.ClearField("sources")
    for one in consumers:
        if one.topic and not context.may_list(one.topic, one.subscription or None):
            one.namespace = ""
            one.queue = ""
            one.topic = ""
            one.subscription = ""


def _limit_to_own(wanted: pb.ConnectionFilter, context: RequestContext) -> bool:
    """Restricts a filter to the caller's user, and returns whether it can still match."""
    wanted.user = wanted.user or context.principal.name
    return wanted.user == context.principal.name
