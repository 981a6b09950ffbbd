"""Holds what the connections of one server share."""

from __future__ import annotations

from collections.abc import Callable

from cluster.tasks import TaskGroup
from node.api.context import RequestContext
from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.connection.server import ServerParts


class Destinations:
    """Creates the `Client` of each connection. Background work runs in the server's `tasks`."""

    def __init__(self, node: ServerParts, tasks: TaskGroup) -> None:
        self._node = node
        self._tasks = tasks

    def connect(
        self,
        connection_id: str,
        new_context: Callable[[], RequestContext],
        on_lost: Callable[[DestinationError], None],
    ) -> Client:
        """Serves a connection that has logged in. Its id is unique in the cluster, except that a
        client which fails over keeps it. After `on_lost`, the adapter must close the connection."""
        raise NotImplementedError
