"""Defines how a group of Kafka APIs plugs into the listener."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import KW_ONLY, dataclass
from typing import Any

from node.api.auth.quotas import Traffic
from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.brokers import KafkaBrokers
from node.protocols.kafka.call import KafkaCall

# A handler returns a kafka-python response, an encoded response body as bytes or as a list of
# parts, or None to send nothing. The connection adds the size and the header.
KafkaHandler = Callable[[KafkaCall, Any], Awaitable[Any]]


class CloseConnection(Exception):
    """A request has no valid answer, so its connection closes after the earlier responses."""


@dataclass(frozen=True, slots=True)
class KafkaRoute:
    """Assigns a range of versions of one API to a handler.

    As in Kafka, a request starts only when the earlier ones of its connection have been answered.
    The exception is a run of requests whose routes have `overlaps`, which start in order.
    """

    request: Any  # This is the kafka-python request class.
    min_version: int
    max_version: int
    handler: KafkaHandler
    _: KW_ONLY
    overlaps: bool = False
    # The handler receives the body as an unchecked memoryview instead of a decoded request.
    is_raw: bool = False
    # Without this, a handler runs to its end even if the client has gone.
    cancels_on_close: bool = False
    # The request starts only when the caller is within this quota. The handler must charge it.
    traffic: Traffic | None = None
    precedes_login: bool = False

    @property
    def name(self) -> str:
        return str(self.request.__name__).removesuffix("Request")


class KafkaModule:
    """Serves related APIs. It is built before the node has joined its cluster."""

    def __init__(self, server: ProtocolServer) -> None:
        self._server = server
        self._api = server.node.api
        self._config = server.node.config
        self._topology = self._api.admin.topology
        self._definitions = self._api.admin.definitions
        self._security = self._api.security
        self._groups = self._api.groups
        self._transactions = self._api.transactions.fenced
        self._brokers = KafkaBrokers(self._api, self._config)

    def routes(self) -> Iterable[KafkaRoute]:
        raise NotImplementedError

    def start(self) -> None:
        """Starts background work, just before the port opens."""

    def start_draining(self) -> None:
        """Answers waiting requests, and keeps later ones from waiting."""

    async def finish(self, timeout_s: float) -> None:
        """Waits for the work that closed connections have left, before the node stops."""
