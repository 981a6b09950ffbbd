"""Defines how publishing and consuming plug into channels, and what channels offer them.

The methods of a channel run in order. A handler that returns an awaitable delays the later methods
of its channel only. An exception from a handler or its awaitable closes the channel or the
connection; see `errors.error_of`.
"""

from __future__ import annotations

import base64
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Protocol

from cluster.tasks import TaskGroup
from node.api.auth import server_named
from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.queues.named_queues import QueueOwner
from node.base.counters import ProtocolCounters
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.method_codec import AmqpMethod
from node.protocols.connection.output import Output
from node.protocols.connection.server import ServerParts

Waiting = Awaitable[None] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class AmqpParts:
    """The services of the node that the handlers of all channels share."""

    api: BrokerApi
    node: ServerParts
    counted: ProtocolCounters
    # The server cancels these tasks when it closes. An exception in one stops the node.
    tasks: TaskGroup

    def new_name(self, prefix: str) -> str:
        """Returns a unique name such as `amq.ctag-Qx3...` for the prefix `amq.ctag`."""
        suffix = base64.urlsafe_b64encode(self.node.random_bytes(16)).rstrip(b"=")
        return f"{prefix}-{suffix.decode()}"

    def new_queue_name(self, context: RequestContext) -> str:
        """Returns the name of a server-named queue, which belongs to the caller."""
        return server_named.owned_name(self.new_name(server_named.PREFIX), context.principal)


class Declarer(Protocol):
    """Describes a connection of either AMQP version to the code that manages its topology."""

    @property
    def context(self) -> RequestContext:
        """Returns the principal and the namespace. A new secret changes the principal."""

    def queue_owner(self) -> QueueOwner:
        """Returns the owner of the connection's exclusive queues, which end when it closes."""

    def new_context(self) -> RequestContext:
        """Returns a copy of `context` that the caller may change."""


class ConnectionLink(Declarer, Protocol):
    """Describes a connection to the handlers of its channels."""

    frame_max: int
    is_lost: bool  # The socket has closed.
    # These are the capabilities that the client announced, such as `consumer_cancel_notify`.
    capabilities: frozenset[str]
    consumer_count: int  # of all its channels

    @property
    def user(self) -> str: ...

    @property
    def output(self) -> Output: ...

    @property
    def is_writable(self) -> bool:
        """Deliveries must stop while this is false. `ChannelConsuming.resume` follows."""

    def fail(self, error: AmqpError, ids: tuple[int, int] = (0, 0)) -> None:
        """Closes the connection. `ids` are those of the method that has failed."""

    def count_blocked(self, change: int) -> None:
        """Counts the channels that wait to publish. If the client supports it, the first one
        causes connection.blocked, and the end of the last one connection.unblocked."""


class ChannelLink(Protocol):
    """Describes a channel to its handlers. A channel number that is reopened gets a new object."""

    number: int
    last_queue: str

    @property
    def has_failed(self) -> bool:
        """Once this is true, no further method is executed."""

    @property
    def connection(self) -> ConnectionLink: ...

    @property
    def consuming(self) -> Any:
        """Returns the channel's `ChannelConsuming`, which is created at its first use."""

    def send(self, frames: bytes) -> None:
        """Queues whole frames. All output of a turn of the event loop leaves in one write."""

    def send_method(self, method: AmqpMethod) -> None: ...

    def fail(self, failure: BaseException, method: type[AmqpMethod] | None = None) -> None:
        """Closes the channel or the connection, for a failure that occurs outside a handler."""

    async def catch_up(self, counted_queue: str = "") -> None:
        """Waits until the earlier publishes and acknowledgements have taken effect, or only those
        that can change the count of `counted_queue`."""

    def queue_name(self, given: str) -> str:
        """Resolves the empty name to the queue that was declared last. Raises AmqpError."""
