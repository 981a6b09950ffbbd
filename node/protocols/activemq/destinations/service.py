"""Holds what the connections of one server share."""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakValueDictionary

from cluster.tasks import TaskGroup
from node.api.context import RequestContext
from node.api.transactions.buffer import TransactionBudget
from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.targets import SendTargets
from node.protocols.activemq.destinations.temporaries import TemporaryWatch, claimant_of
from node.protocols.connection.server import ServerParts


class Destinations:
    """Creates the `Client` of each connection. Background work runs in the server's `tasks`."""

    def __init__(
        self, node: ServerParts, tasks: TaskGroup, budget: TransactionBudget | None = None
    ) -> None:
        self._api = node.api
        self._random_bytes = node.random_bytes
        self._tasks = tasks
        self._targets = SendTargets(node.api.destinations, node.api.work)
        self._budget = budget or TransactionBudget()
        self._watches: WeakValueDictionary[str, TemporaryWatch] = WeakValueDictionary()

    def connect(
        self,
        connection_id: str,
        new_context: Callable[[], RequestContext],
        on_lost: Callable[[DestinationError], None],
    ) -> Client:
        """Serves a connection that has logged in. Its id is unique in the cluster, except that a
        client which fails over keeps it. After `on_lost`, the adapter must close the connection."""
        context = new_context()
        api = self._api
        owner = api.queues.new_owner(
            lambda why: on_lost(DestinationError(Problem.UNAVAILABLE, why))
        )
        owner.claimant = claimant_of(context, connection_id)
        namespace = context.namespace
        watch = self._watches.setdefault(namespace, TemporaryWatch(api.destinations, namespace))
        parts = ClientParts(
            api, self._tasks, connection_id, namespace, new_context, owner, self._random_bytes
        )
        return Client(parts, self._targets, self._budget.of(context.principal), watch)
