"""Defines how handlers plug into the Kafka listener.

A `KafkaModule` serves related APIs, and has a `KafkaRoute` for each. The route's handler receives
the decoded request together with a `KafkaCall`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from itertools import islice
from typing import Any

from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.connection.server import ProtocolServer
from node.protocols.kafka.brokers import KafkaBrokers
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, code_of

_ROWS_PER_TURN = 250
SUCCESS: dict[str, Any] = {"error_code": KafkaCode.NONE, "error_message": None}


@dataclass(slots=True)
class KafkaCall:
    """Accompanies a request. The context belongs to this request alone, and has no deadline."""

    context: RequestContext
    version: int
    client_id: str
    brokers: KafkaBrokers  # as the clients of the connection's listener reach them
    # All requests of a connection share this future, so it identifies the connection. It is done
    # once the connection has closed and its requests have ended.
    closed: asyncio.Future[None]
    # This returns how long the caller's quota for the route's traffic delays its next request.
    throttle_ms: Callable[[], int]
    is_congested: Callable[[], bool] = lambda: False  # whether records must be held back
    first_error: KafkaCode = KafkaCode.NONE
    may_wait: bool = True  # for records
    _woken: asyncio.Event | None = None

    def new_wake_up(self) -> asyncio.Event:
        """Returns an event for the next wait for records. `stop_waiting` sets it."""
        self._woken = asyncio.Event()
        return self._woken

    def stop_waiting(self) -> None:
        """Makes a fetch answer with the records that there are now."""
        self.may_wait = False
        if self._woken is not None:
            self._woken.set()

    def fail(self, why: KafkaCode | RequestRefused) -> KafkaCode:
        """Returns the code to put in the response. Metrics count the first one of each request."""
        code = code_of(why) if isinstance(why, RequestRefused) else why
        self.first_error = self.first_error or code
        return code

    def error(
        self, why: KafkaRefused | RequestRefused | None, codes: Mapping[str, KafkaCode]
    ) -> dict[str, Any]:
        """Returns the error fields of a response. `codes` overrides the usual code of a reason."""
        if why is None:
            return SUCCESS
        if isinstance(why, KafkaRefused):
            return {"error_code": self.fail(why.code), "error_message": str(why)}
        code = self.fail(codes.get(why.reason, why))
        return {"error_code": code, "error_message": why.error.message}

    async def rows[T](self, rows: Iterable[T]) -> list[T]:
        """Returns `list(rows)`, and lets other tasks run while a long generator is consumed."""
        source = iter(rows)
        collected = list[T]()
        while True:
            step = list(islice(source, _ROWS_PER_TURN))
            collected += step
            await pause_if_due()
            if len(step) < _ROWS_PER_TURN:
                return collected

    async def merged(self, topics: Iterable[tuple[str, list[int]]]) -> dict[str, dict[int, None]]:
        """Returns the partitions of each topic in the order of the request, without repeats."""
        asked: dict[str, dict[int, None]] = {}
        for name, partitions in topics:
            asked.setdefault(name, {}).update(dict.fromkeys(partitions))
            await pause_if_due()
        return asked

    def limit_time(self, timeout_ms: int) -> None:
        """Makes the API calls of this request give up after `timeout_ms` from now."""
        self.context.deadline = asyncio.get_running_loop().time() + timeout_ms / 1000


# A handler returns a kafka-python response, an encoded response body as bytes or as a list of
# parts, or None to send nothing. The connection adds the size and the header.
KafkaHandler = Callable[[KafkaCall, Any], Awaitable[Any]]


class CloseConnection(Exception):
    """A request has no valid answer, so its connection closes after the earlier responses."""


@dataclass(frozen=True, slots=True)
class KafkaRoute:
    """Assigns a range of versions of one API to a handler.

    As in Kafka, a request starts only when the earlier ones of its connection have been answered.
    The exception is a sequence of requests whose routes have `overlaps`, which start in order.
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
    # The request ends the wait of a fetch ahead of it. A client that looks for a new leader or
    # coordinator would otherwise wait for its own idle fetch at each step.
    is_urgent: bool = False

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

    def routes(self) -> Iterable[KafkaRoute]:
        raise NotImplementedError

    def start(self) -> None:
        """Starts background work, just before the port opens."""

    def start_draining(self) -> None:
        """Answers waiting requests, and keeps later ones from waiting."""

    async def finish(self, timeout_s: float) -> None:
        """Waits for the work that closed connections have left, before the node stops."""
