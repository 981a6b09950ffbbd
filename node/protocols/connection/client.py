"""Defines the life of a client's connection, whatever its protocol.

A connection only calls its transport, so it also works under the simulator.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import cast

from cluster.tls_stream import TlsStream
from node.api.admin.connections.calls import ClientActivity, LiveConnection, TrafficCounts
from node.api.auth.credentials import Origin
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.base.background.timing import Cancellable
from node.protocols.connection.certificates import client_certificate
from node.protocols.connection.ending import OrderlyEnd
from node.protocols.connection.intake import Intake, Parser
from node.protocols.connection.listener import peer_of
from node.protocols.connection.login import Login
from node.protocols.connection.output import Output
from node.protocols.connection.server import ProtocolServer
from quorumq.v1.connections_pb2 import ConnectionInfo

logger = logging.getLogger(__name__)

_EXPIRY_STEP_S = 2.0
_EXPIRY_S_MAX = 10.0


class ClientConnection(asyncio.Protocol, LiveConnection, ABC):
    """The base class of connections. It joins a socket to a `Login`, an `Intake` and an `Output`.

    A connection ends in two steps. First its socket closes, which sets `is_lost`. The subclass
    then finishes the work that it has accepted and calls `release`, which completes `closed`.
    """

    closing_log_format: str  # This takes the client's host and the reason.

    def __init__(self, server: ProtocolServer, parser: Parser, login_operation: str) -> None:
        self.server = server
        self.budget = server.budget
        self.protocol = server.name
        self.since_ms = server.node.wall_ms()
        self._login_operation = login_operation
        self._known_origin: Origin | None = None
        self.activity = ClientActivity()
        self.login = self.new_login()
        self.ending: OrderlyEnd | None = None  # Set by `end_in_order`.
        self.is_lost = False
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._parser = parser
        self._deadline: Cancellable | None = None

    @property
    def user(self) -> str:
        return self.login.user

    @property
    def account(self) -> str:
        return self.login.context.principal.name

    @property
    def namespace(self) -> str:
        namespace = self.login.context.namespace
        return "" if namespace == DEFAULT_NAMESPACE else namespace

    @property
    def is_congested(self) -> bool:
        """Returns whether deliveries must wait, because the node has too much unread output."""
        return self.budget.sending.is_tight and self.output.must_wait()

    @property
    def is_writable(self) -> bool:
        """Deliveries must stop while this is false. `resume_output` is called afterwards."""
        output = self.output
        # This repeats `is_congested`, because each delivery asks several times.
        return output.has_room and not (self.budget.sending.is_tight and output.must_wait())

    @property
    def takes_input(self) -> bool:
        """Returns whether the client may still send commands."""
        return not (self.is_lost or self.intake.is_discarding)

    def new_login(self) -> Login:
        context = RequestContext(origin=self._origin, client=self.activity)
        return Login(self.server, self._login_operation, context, self._on_login_ended)

    def untaken_bytes(self) -> int:
        """Returns the size of the input that has been read, and that no command has taken yet."""
        return self._parser.size

    def allow_silence(self, heartbeat_timeout_s: float) -> None:
        """Tells the listener how long the client has asked to be allowed to stay silent."""
        self.server.listener.silence.watch(self.transport, heartbeat_timeout_s)

    def traffic(self) -> TrafficCounts:
        activity = self.activity
        return TrafficCounts(
            activity.published,
            activity.delivered,
            self.intake.received_bytes,
            self.output.sent_bytes,
        )

    def expects_small_output(self) -> bool:
        return self.traffic().delivered_messages > 0

    def add_details(self, info: ConnectionInfo) -> None:
        info.is_encrypted = isinstance(self.transport, TlsStream) and self.transport.is_encrypted
        if not self.login.is_complete:
            info.state = "starting"
        elif self.output.is_paused:
            info.state = "unread"
            info.wait_reason = "the client does not read what it has been sent"
        elif self.output.is_held_back:
            info.wait_reason = "too much output of other connections is unread"

    # --- what a protocol provides

    @abstractmethod
    def advance(self) -> None:
        """Takes as much input from the parser as it can, and then calls `intake.settle`."""

    @abstractmethod
    def resume_output(self) -> None:
        """Continues to send, because the connection has become writable."""

    @abstractmethod
    def shut_down(self, why: str, within_s: float) -> None:
        """Closes once the accepted work is done, in a way after which clients connect again. Each
        step of that should end in `within_s`."""

    def say_goodbye(self, why: str) -> None:
        """Sends the reason that `shut_down` would send, if the protocol can, and goes on taking
        input. The socket is about to close."""

    @abstractmethod
    def on_lost(self) -> None:
        """Begins to finish the accepted work, because the socket has closed."""

    def log_closing(self, why: str) -> None:
        logger.log(self.server.log_level(), self.closing_log_format, self.peer[0], why)

    def close(self, why: str) -> None:
        """Disconnects the client. A protocol that can send it the reason overrides this."""
        self.abort(why)

    def on_silence(self, why: str) -> None:
        """Ends a connection whose client has missed its heartbeats."""
        self.disconnect(why)

    def on_revoked(self, why: str) -> None:
        self.close(why)

    # --- the transport's events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.peer = peer_of(transport)
        self.intake = Intake(
            self.transport, self, self.budget, self._parser, self.server.node.turns
        )
        self.output = Output(self.transport, self, self.budget.sending)
        self.server.connections[self] = None
        self._registry_id = self.server.node.registry.add(self)
        if self.server.node.withdrawal.is_active:
            self.disconnect()
        else:
            self.advance()

    def connection_lost(self, error: Exception | None) -> None:
        if not self.is_lost:
            self.is_lost = True
            self.server.node.registry.remove(self._registry_id)
            self.clear_deadline()
            self.output.end()
            self.on_lost()

    def data_received(self, data: bytes) -> None:
        if self.output.busy_until:
            self.output.note_answer()
        self.intake.feed(data)
        self.intake.advance()

    def pause_writing(self) -> None:
        self.output.pause()

    def resume_writing(self) -> None:
        self.output.resume()

    # --- closing

    def end_in_order(self, why: str, within_s: float) -> None:
        """Ends the connection without a fault of its client. Later calls can shorten the time."""
        self.ending = self.ending or OrderlyEnd(self, why)
        self.ending.finish_within(within_s)

    def _on_login_ended(self, why: str, has_expired: bool) -> None:
        if not has_expired:
            self.on_revoked(why)
        elif self.ending is None:
            self.end_in_order(why, _EXPIRY_STEP_S)
            # A request may wait for minutes, and a client may never read its last answers.
            timer = asyncio.get_running_loop().call_later(_EXPIRY_S_MAX, self.disconnect)
            self.closed.add_done_callback(lambda _: timer.cancel())

    def set_deadline(self, delay_s: float, on_expiry: Callable[[], None]) -> None:
        """Replaces the timer that limits the current phase, such as the login."""
        self.clear_deadline()
        self._deadline = self.server.node.running_clock.call_later(delay_s, on_expiry)

    def expect_login(self, within_s: float) -> None:
        """Sets a deadline that affects only a client which has to send credentials."""

        def check() -> None:
            if not self.login.is_trusted:
                self.abort(f"it has not authenticated within {within_s:.0f} s")

        self.set_deadline(within_s, check)

    def clear_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()

    def disconnect(self, why: str = "") -> None:
        """Closes the socket without sending what is left. Accepted work continues."""
        if why:
            self.log_closing(why)
        self.intake.discard()
        self.output.end()
        self.transport.abort()
        # The caller may be iterating over something that losing the connection changes.
        asyncio.get_running_loop().call_soon(self.connection_lost, None)

    def abort(self, why: str = "") -> None:
        """Disconnects to free memory. A protocol that keeps a backlog must also drop that."""
        self.intake.stop_counting()
        self.disconnect(why)

    def terminate(self) -> None:
        """Aborts, and ends all accepted work, because the server is closing."""
        self.abort()

    def release(self) -> None:
        """Frees the share of a lost connection in the server, once its work has ended."""
        if not self.closed.done():
            self.closed.set_result(None)
            self.login.end()
            self.activity.login = None
            self.intake.stop_counting()
            self.intake.expect(0)
            del self.server.connections[self]

    def _origin(self) -> Origin:
        if self._known_origin is not None:
            return self._known_origin
        host, port = self.peer
        certificate = client_certificate(self.transport)
        origin = Origin(host, f"{self.protocol}:{host}:{port}", certificate, self.protocol)
        # `advance` also runs before the TLS handshake, when the certificate is still unknown.
        if not isinstance(self.transport, TlsStream) or self.transport.is_ready:
            self._known_origin = origin
        return origin
