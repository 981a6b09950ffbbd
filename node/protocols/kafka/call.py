"""Describes one Kafka request to its handler."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from node.api.context import RequestContext
from node.protocols.kafka.errors import KafkaCode, code_of
from node.rpc.errors import RequestRefused


@dataclass(slots=True)
class KafkaCall:
    """Accompanies a request. The context belongs to this request alone, and has no deadline."""

    context: RequestContext
    version: int
    client_id: str
    # All requests of a connection share this future, so it identifies the connection. It is done
    # once the connection has closed and its requests have ended.
    closed: asyncio.Future[None]
    # This returns how long the caller's quota for the route's traffic delays its next request.
    throttle_ms: Callable[[], int]
    first_error: KafkaCode = KafkaCode.NONE

    @property
    def client_host(self) -> str:
        return self.context.client_host()

    def fail(self, why: KafkaCode | RequestRefused) -> KafkaCode:
        """Returns the code to put in the response. Metrics count the first one of each request."""
        code = code_of(why) if isinstance(why, RequestRefused) else why
        self.first_error = self.first_error or code
        return code

    def limit_time(self, timeout_ms: int) -> None:
        """Makes the API calls of this request give up after `timeout_ms` from now."""
        self.context.deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
