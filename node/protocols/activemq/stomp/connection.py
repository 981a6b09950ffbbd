"""Runs one STOMP connection.

Frames start in the order of their arrival. SEND and ACK overlap, and a frame that has to wait for
the cluster holds back the later ones. Each frame gets an `Answer`, which becomes its RECEIPT or
ERROR. This module handles CONNECT, which creates the `Session` that executes all other frames.

`PhasedConnection` drives the input through `_start_next`, and calls `_finish` to close.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from functools import partial

from node.api.admin.connections.calls import ConsumerState, client_text
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps
from node.protocols import virtual_hosts
from node.protocols.activemq.destinations.errors import DestinationError, error_of
from node.protocols.activemq.destinations.service import Destinations
from node.protocols.activemq.stomp import handshake
from node.protocols.activemq.stomp.answers import WAITING_MAX, Answer, Answers, Failure, failure_of
from node.protocols.activemq.stomp.frames import (
    HEARTBEAT,
    FatalError,
    Frame,
    SentHeaders,
    Version,
    frame_steps,
)
from node.protocols.activemq.stomp.parser import BODY_BYTES_MAX, FrameParser
from node.protocols.activemq.stomp.session import Session
from node.protocols.connection.heartbeats import HeartbeatTimer
from node.protocols.connection.phased import GOODBYE_S, Phase, PhasedConnection
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from node.protocols.connection.server import ProtocolServer
from quorumq.channel import CLUSTER_ID_HEADER
from quorumq.v1.connections_pb2 import ConnectionInfo

UNREAD_BYTES_MAX = 1 << 20
_INT32_MAX = (1 << 31) - 1
# This many headers, or items searched for an ACK, use up one step of the connection's turn.
_HEADERS_PER_STEP = 8
_SEARCHED_PER_STEP = 512


class StompConnection(PhasedConnection):
    """Serves STOMP over TCP. A subclass can put a layer between the frames and the socket."""

    closing_log_format = "closing the STOMP connection of %s: %a"
    answers_max = WAITING_MAX
    unread_bytes_max = UNREAD_BYTES_MAX

    def __init__(self, server: ProtocolServer, destinations: Destinations) -> None:
        self._frames = FrameParser()
        super().__init__(server, self._frames, "StompConnect")
        self.protocol = "stomp"
        self._destinations = destinations
        self._answers = Answers(self, server.tasks)
        self._session: Session | None = None
        self._heartbeats = handshake.Heartbeats()
        self._session_closed = asyncio.Event()
        self._has_sent_fatal_error = False

    # --- the WebSocket subclass overrides these to wrap each frame in a message

    def _wrap(self, frame: bytes) -> bytes:
        return frame

    def _wrapped(self, steps: Steps[bytes]) -> Steps[bytes]:
        return steps

    # --- what the session and the answers use

    @property
    def version(self) -> Version:
        return self._frames.version

    def send_frame(self, command: str, headers: SentHeaders, body: bytes = b"") -> None:
        steps = self._wrapped(frame_steps(command, headers, body, self._frames.version))
        self.output.send_steps(steps, len(body), self.server.node.api.work)
        if self.output.is_paused:  # The transport's buffer must show the whole backlog.
            self.output.flush()

    def send_error(self, error: Failure, receipt: str | None, *, is_fatal: bool) -> None:
        code = error.problem.name if isinstance(error, DestinationError) else "PROTOCOL_ERROR"
        errors = self.server.counted.errors
        text = str(error)
        errors[code] = errors.get(code, 0) + 1
        body = text.encode(errors="replace")
        headers = {"message": text, "content-type": "text/plain", "content-length": str(len(body))}
        if receipt is not None:
            headers["receipt-id"] = receipt
        if self._session is None:
            headers["version"] = ",".join(Version)
        self.send_frame("ERROR", headers, body)
        if is_fatal:
            self.log_closing(text)
            self._has_sent_fatal_error = True
            self._answers.end()
            self.end_input()

    def flush_settlements(self) -> Awaitable[None] | None:
        return None if self._session is None else self._session.client.flush()

    # --- what operators see

    def add_details(self, info: ConnectionInfo) -> None:
        super().add_details(info)
        info.heartbeat_ms = min(self._heartbeats.receive_ms, _INT32_MAX)

    def held_messages(self) -> int:
        return 0 if self._session is None else self._session.held_messages

    def consumers(self) -> Iterator[ConsumerState]:
        return iter(()) if self._session is None else self._session.client.consumers()

    # --- the connection layer

    def on_lost(self) -> None:
        self._answers.end()
        super().on_lost()

    def resume_output(self) -> None:
        if self._session is not None and self._phase is Phase.TAKING:
            self._session.client.resume()
        self.advance()

    # --- frames

    def _awaits_answers(self, count: int) -> bool:
        is_waiting = len(self._answers) >= count
        if is_waiting:
            self._answers.is_watched = True
        return is_waiting

    def _expect_body(self) -> None:
        """A large body without a length may grow to the limit."""
        length = self._frames.body_length
        if (length or self._frames.size) > LARGE_BODY_BYTES:
            self.intake.expect(length or BODY_BYTES_MAX, is_known=bool(length))

    def _start_next(self) -> bool:
        if (frame := self._frames.next_frame()) is None:
            if self._frames.has_partial_body:
                self._expect_body()
            return False
        if self.intake.expected_bytes:
            self.intake.expect(0)
        self.server.counted.count(frame.command)
        self._steps_left -= len(frame.headers) // _HEADERS_PER_STEP
        answer = self._answers.expect(frame.command, frame.name("receipt"))
        if answer.receipt is None and frame.command == "SEND" and self._session is not None:
            self.activity.sends_unconfirmed |= "transaction" not in frame.headers
        try:
            if self._session is None:
                blocking: Awaitable[None] | None = self._connect(frame, answer)
            else:
                blocking = self._session.execute(frame, answer)
        except Exception as failure:
            self._reject(frame, answer, failure)
        else:
            if blocking is not None:
                self._block(blocking, frame.size, partial(self._reject, frame, answer))
        if self._session is not None:
            self._steps_left -= self._session.searched // _SEARCHED_PER_STEP
            self._session.searched = 0
        if frame.command == "DISCONNECT":
            self.end_input()
        return True

    def _reject(self, frame: Frame, answer: Answer, failure: Exception) -> None:
        if self._session is not None:
            self._session.note_failure(frame)
        answer.finish(failure_of(failure))
        if answer.is_fatal:
            self.end_input()

    async def _connect(self, frame: Frame, answer: Answer) -> None:
        if frame.command not in ("CONNECT", "STOMP"):
            raise FatalError("Not connected.")
        version = handshake.version_of(frame)
        heartbeats = handshake.heartbeats_of(frame)
        node = self.server.node
        client_id = frame.name("client-id")
        connection_id = f"ID:stomp-{node.random_bytes(12).hex()}:1"
        try:
            await self.login.complete(handshake.credentials_in(frame))
            vhost = await handshake.virtual_host_in(frame, node, self.login.new_context())
            await virtual_hosts.enter(node, vhost, self.login)
            client = self._destinations.connect(
                connection_id, self.login.new_context, self._on_client_lost
            )
            self._session = Session(self, client, connection_id, node.api.time.date_ms)
            if client_id:
                await client.claim_client_id(client_id)
        except RequestRefused as refused:
            raise FatalError(f"the login was refused: {error_of(refused).text}") from None
        except virtual_hosts.UnknownVirtualHost as error:
            advice = "if it is the broker's name, send host:/ or add it to http_allowed_hosts"
            raise FatalError(f"{error}; {advice}") from None
        except DestinationError as error:
            raise FatalError(error.text) from None
        self.activity.name = client_text(client_id or "")
        # This frame is not escaped in any version.
        session = client_id or connection_id
        headers = handshake.connected_headers(frame, version, heartbeats, session, node.version)
        self.send_frame("CONNECTED", headers | {CLUSTER_ID_HEADER: node.cluster_id()})
        self._frames.version = version
        self._frames.is_trusted = True
        self._begin_heartbeats(heartbeats)
        self.on_logged_in()
        answer.receipt = None  # CONNECTED is the only reply.
        answer.finish()

    def _begin_heartbeats(self, heartbeats: handshake.Heartbeats) -> None:
        self._heartbeats = heartbeats
        frame = self._wrap(HEARTBEAT)
        if heartbeats.send_ms:
            HeartbeatTimer(self, frame, heartbeats.send_ms / 1000, watches=False).start()
        if heartbeats.receive_ms:
            HeartbeatTimer(self, frame, heartbeats.receive_ms / 1000, sends=False).start()
            self.allow_silence(2 * heartbeats.receive_ms / 1000)

    # --- closing

    def fail(self, failure: Exception) -> None:
        error = failure_of(failure)
        if self._phase is Phase.TAKING:
            self.end_input()
            # This answer belongs to no frame. It puts the ERROR behind the pending receipts.
            self._answers.expect("", None).finish(error)

    def close(self, why: str) -> None:
        self.fail(FatalError(why))

    def shut_down(self, why: str, within_s: float) -> None:
        self.close(why)
        self._give_up_in(within_s)

    def say_goodbye(self, why: str) -> None:
        if not self._has_sent_fatal_error:
            self.send_error(FatalError(why), None, is_fatal=False)
            self.log_closing(why)

    async def evict(self, why: str) -> None:
        await super().evict(why)
        await self._session_closed.wait()

    def terminate(self) -> None:
        self.abort()
        self._close_session()
        if self._closing is not None:
            # The session's own tasks end with the server, so it only has to begin its closing.
            asyncio.get_running_loop().call_soon(self._closing.cancel)

    def _on_client_lost(self, error: DestinationError) -> None:
        asyncio.get_running_loop().call_soon(self.close, error.text)

    async def _finish(self) -> None:
        if self._session is not None:
            # As in ActiveMQ, a restart does not count what the client has prefetched.
            is_ended_by_node = self.server.is_stopping or self.ending is not None
            await self._session.close(counts_deliveries=not is_ended_by_node)
        self._session_closed.set()
        self.login.end()
        if (receipt := self._answers.last_receipt) is not None:
            self.send_frame("RECEIPT", {"receipt-id": receipt})
        self._give_up_in(GOODBYE_S)
        if self._has_sent_fatal_error:
            await self._linger()

    def _on_finished(self, task: object) -> None:
        self._session_closed.set()
        super()._on_finished(task)
