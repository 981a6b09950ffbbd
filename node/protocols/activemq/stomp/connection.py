"""Runs one STOMP connection.

Frames start in the order of their arrival. SEND and ACK overlap, and a frame that has to wait for
the cluster holds back the later ones. A connection ends in these steps: its input ends, the
frames that were started are answered, the session closes, and then the socket does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from enum import Enum, auto
from functools import partial

from node.api.admin.connections.calls import ConsumerState, client_text
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps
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
from node.protocols.connection.client import ClientConnection
from node.protocols.connection.heartbeats import HeartbeatTimer, enable_keepalive
from node.protocols.connection.intake import Parser
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from node.protocols.connection.server import ProtocolServer
from quorumq.channel import CLUSTER_ID_HEADER
from quorumq.v1.connections_pb2 import ConnectionInfo

LOGIN_S_MAX = 10.0
# A client may send for a while without reading. Its frames wait once this much output is unread.
UNREAD_BYTES_MAX = 1 << 20
# A connection whose input has ended has this long to finish its frames.
FINISHING_S_MAX = 30.0
_EVICTION_S = 1.0
_GOODBYE_S = 2.0
_QUIET_S = 0.05
_READ_AHEAD_BYTES = 64 << 10  # Reading goes on behind a frame that waits, to notice a disconnect.
_TRANSPORT_BYTES_HIGH = 16 << 10
_STEPS_PER_TURN = 512
_HEADERS_PER_STEP, _SEARCHED_PER_STEP = 8, 512
SHUTDOWN = "the node is shutting down"


class _Phase(Enum):
    TAKING = auto()
    ANSWERING = auto()  # No further frame starts.
    CLOSING = auto()  # The session is closing.
    CLOSED = auto()  # Only the socket may be left.


class StompConnection(ClientConnection):
    """Serves STOMP over TCP. A subclass can put a layer between the frames and the socket."""

    closing_log_format = "closing the STOMP connection of %s: %a"

    def __init__(self, server: ProtocolServer, destinations: Destinations) -> None:
        self._frames = FrameParser()
        super().__init__(server, self._new_input(), "StompConnect")
        self.protocol = "stomp"
        self._destinations = destinations
        self._answers = Answers(self, server.tasks)
        self._session: Session | None = None
        self._phase = _Phase.TAKING
        self._heartbeats = handshake.Heartbeats()
        self._blocking: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._session_closed = asyncio.Event()
        self._reserved_bytes = 0
        self._steps_left = _STEPS_PER_TURN
        self._has_eof = self._has_failed = False
        self._give_up_at = float("inf")
        self.set_deadline(LOGIN_S_MAX, partial(self.abort, "it has not logged in in time"))

    # --- the layer below the frames

    def _new_input(self) -> Parser:
        return self._frames

    def _decode(self) -> bool:
        """Passes more input to the frame parser, and returns False if there is none."""
        return False

    def _wrap(self, frame: bytes) -> bytes:
        return frame

    def _wrapped(self, steps: Steps[bytes]) -> Steps[bytes]:
        return steps

    def _close_socket(self) -> None:
        self.output.close()

    # --- what the session and the answers use

    @property
    def version(self) -> Version:
        return self._frames.version

    def send_frame(self, command: str, headers: SentHeaders, body: bytes = b"") -> None:
        steps = self._wrapped(frame_steps(command, headers, body, self._frames.version))
        self.output.send_steps(steps, len(body), self.server.node.api.work)
        self._show_backlog()

    def send_error(self, error: Failure, receipt: str | None, *, is_fatal: bool) -> None:
        code = error.problem.name if isinstance(error, DestinationError) else "PROTOCOL_ERROR"
        errors, text = self.server.counted.errors, str(error)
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
            self._has_failed = True
            self._answers.end()
            self._end_input()

    def flush_settlements(self) -> Awaitable[None] | None:
        return None if self._session is None else self._session.client.flush()

    def _write(self, data: bytes) -> None:
        self.output.send(data)
        self._show_backlog()

    def _show_backlog(self) -> None:
        if self.output.is_paused:  # The transport's buffer must show the whole backlog.
            self.output.flush()

    # --- what operators see

    def add_details(self, info: ConnectionInfo) -> None:
        super().add_details(info)
        info.heartbeat_ms = min(self._heartbeats.receive_ms, (1 << 31) - 1)
        if self._phase is not _Phase.TAKING:
            info.state = "closing"

    def held_messages(self) -> int:
        return 0 if self._session is None else self._session.held_messages

    def consumers(self) -> Iterator[ConsumerState]:
        return iter(()) if self._session is None else self._session.client.consumers()

    # --- the connection layer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        enable_keepalive(transport)
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(_TRANSPORT_BYTES_HIGH)

    def eof_received(self) -> bool:
        """A script that pipes frames into a socket still waits for the receipts."""
        self._has_eof = True
        self._expect_end()
        return True

    def on_lost(self) -> None:
        self._give_up_at = float("inf")  # The layer has cleared the deadline.
        self._answers.end()
        self._expect_end()

    def resume_output(self) -> None:
        if self._session is not None and self._phase is _Phase.TAKING:
            self._session.client.resume()
        self.advance()

    def resume_writing(self) -> None:
        super().resume_writing()
        asyncio.get_running_loop().call_soon(self.advance)  # Deliveries may have ended.

    def advance(self) -> None:
        is_waiting = False
        if self._phase is _Phase.TAKING:
            is_waiting = not self.intake.is_discarding and self._take_frames()
            if not is_waiting and (self.is_lost or self._has_eof or self.intake.is_discarding):
                self._end_input()
        if self._phase is _Phase.ANSWERING and self._blocking is None:
            self._answers.is_watched = True
            if not self._answers:
                self._close_session()
        if self._phase is _Phase.CLOSED and self.is_lost:
            self.clear_deadline()
            self.release()
        is_full = is_waiting and self._parser.size >= _READ_AHEAD_BYTES
        self.intake.settle(is_full=is_full or self._has_eof)

    # --- frames

    def _take_frames(self) -> bool:
        """Returns whether input has to wait."""
        while self._phase is _Phase.TAKING:
            if self._must_wait():
                return True
            if self._steps_left <= 0:  # The count spans reads, of which a turn can have many.
                self._steps_left = _STEPS_PER_TURN
                self.intake.yield_turn()
                return True
            self._steps_left -= 1
            try:
                if (frame := self._frames.next_frame()) is not None:
                    self._start(frame)
                elif not (self._reserve() or self._decode()):
                    return False
            except Exception as failure:
                self._fail(failure_of(failure))
        return False

    def _must_wait(self) -> bool:
        if self._blocking is not None or self.intake.is_stopped:
            return True
        if len(self._answers) >= WAITING_MAX:
            self._answers.is_watched = True
            return True
        return (
            self.output.is_paused
            and not self.is_lost
            and self.transport.get_write_buffer_size() >= UNREAD_BYTES_MAX
        )

    def _reserve(self) -> bool:
        """Asks for room for a large incomplete frame, and returns whether it has just done so."""
        frames = self._frames
        if self._reserved_bytes or not frames.has_partial_body:
            return False
        if (frames.body_length or frames.size) <= LARGE_BODY_BYTES:
            return False
        self._reserved_bytes = frames.body_length or BODY_BYTES_MAX
        self.intake.reserve(self._reserved_bytes)
        return True

    def _release_reservation(self) -> None:
        if self._reserved_bytes:
            self.intake.release(self._reserved_bytes)
            self._reserved_bytes = 0

    def _start(self, frame: Frame) -> None:
        self.server.counted.count(frame.command)
        self._steps_left -= len(frame.headers) // _HEADERS_PER_STEP
        answer = self._answers.expect(frame.command, frame.name("receipt"))
        try:
            if self._session is None:
                blocking: Awaitable[None] | None = self._connect(frame, answer)
            else:
                blocking = self._session.execute(frame, answer)
        except Exception as failure:
            self._reject(frame, answer, failure)
        else:
            if blocking is not None:
                self.intake.hold_command(frame.size)
                self._blocking = self.server.tasks.start(
                    self._await(frame, answer, blocking), name="frame"
                )
                self._blocking.add_done_callback(partial(self._unblock, frame.size, blocking))
        if self._session is not None:
            searched, self._session.searched = self._session.searched, 0
            self._steps_left -= searched // _SEARCHED_PER_STEP
        self._release_reservation()
        if frame.command == "DISCONNECT":
            self._end_input()

    async def _await(self, frame: Frame, answer: Answer, blocking: Awaitable[None]) -> None:
        try:
            await blocking
        except Exception as failure:
            self._reject(frame, answer, failure)

    def _unblock(self, size: int, blocking: Awaitable[None], _task: object) -> None:
        if asyncio.iscoroutine(blocking):
            blocking.close()  # The task may have been cancelled before it began.
        self._blocking = None
        self.intake.hold_command(-size)
        self.advance()

    def _reject(self, frame: Frame, answer: Answer, failure: Exception) -> None:
        if self._session is not None:
            self._session.note_failure(frame)
        answer.finish(failure_of(failure))
        if answer.is_fatal:
            self._end_input()

    async def _connect(self, frame: Frame, answer: Answer) -> None:
        if frame.command not in ("CONNECT", "STOMP"):
            raise FatalError("Not connected.")
        version, heartbeats = handshake.version_of(frame), handshake.heartbeats_of(frame)
        node, client_id = self.server.node, frame.name("client-id")
        connection_id = f"ID:stomp-{node.random_bytes(12).hex()}:1"
        try:
            await self.login.complete(handshake.credentials_in(frame))
            client = self._destinations.connect(
                connection_id, self.login.new_context, self._on_client_lost
            )
            self._session = Session(self, client, connection_id, node.wall_ms)
            if client_id:
                await client.claim_client_id(client_id)
        except RequestRefused as refused:
            raise FatalError(f"the login was refused: {error_of(refused).text}") from None
        except DestinationError as error:
            raise FatalError(error.text) from None
        self.activity.name = client_text(client_id or "")
        # This frame is not escaped in any version.
        session = client_id or connection_id
        headers = handshake.connected_headers(frame, version, heartbeats, session, node.version)
        self.send_frame("CONNECTED", headers | {CLUSTER_ID_HEADER: node.cluster_id()})
        self._frames.version, self._frames.is_trusted = version, True
        self._begin_heartbeats(heartbeats)
        if self._give_up_at == float("inf"):
            self.clear_deadline()
        self.server.listener.mark_busy(self.transport)
        answer.receipt = None
        answer.finish()

    def _begin_heartbeats(self, heartbeats: handshake.Heartbeats) -> None:
        self._heartbeats, frame = heartbeats, self._wrap(HEARTBEAT)
        if heartbeats.send_ms:
            HeartbeatTimer(self, frame, heartbeats.send_ms / 1000, watches=False).start()
        if heartbeats.receive_ms:
            HeartbeatTimer(self, frame, heartbeats.receive_ms / 1000, sends=False).start()

    # --- closing

    def close(self, why: str) -> None:
        self._fail(FatalError(why))

    def shut_down(self, within_s: float) -> None:
        self.close(SHUTDOWN)
        self._give_up_in(within_s)

    async def evict(self, why: str) -> None:
        self.close(why)
        self._give_up_in(_EVICTION_S)
        await self._session_closed.wait()

    def abort(self, why: str = "") -> None:
        super().abort(why)
        if self._blocking is not None:
            self._blocking.cancel()

    def terminate(self) -> None:
        self.abort()
        self._close_session()
        if self._closing is not None:
            # The session's own tasks end with the server, so it only has to begin its closing.
            asyncio.get_running_loop().call_soon(self._closing.cancel)

    def _on_client_lost(self, error: DestinationError) -> None:
        asyncio.get_running_loop().call_soon(self.close, error.text)

    def _fail(self, error: Failure) -> None:
        """Closes with an ERROR frame, which follows the answers to the earlier frames."""
        if self._phase is _Phase.TAKING:
            self._end_input()
            self._answers.expect("", None).finish(error)

    def _expect_end(self) -> None:
        """Executes the frames that have been received, as a client need not wait for receipts."""
        self.output.stop_deliveries()
        self.intake.stop_pausing()
        self._give_up_in(FINISHING_S_MAX)
        self.advance()

    def _end_input(self) -> None:
        if self._phase is _Phase.TAKING:
            self._phase = _Phase.ANSWERING
            self.intake.discard()
            self._release_reservation()
            self.intake.stop_pausing()
            self.output.stop_deliveries()
            self._give_up_in(FINISHING_S_MAX)
        asyncio.get_running_loop().call_soon(self.advance)

    def _give_up_in(self, delay_s: float) -> None:
        if (at := asyncio.get_running_loop().time() + delay_s) < self._give_up_at:
            self._give_up_at = at
            self.set_deadline(delay_s, self.abort)

    def _close_session(self) -> None:
        if self._phase in (_Phase.TAKING, _Phase.ANSWERING):
            self._phase = _Phase.CLOSING
            self._closing = self.server.tasks.start(self._finish(), name="closing")
            self._closing.add_done_callback(self._on_finished)

    async def _finish(self) -> None:
        if self._session is not None:
            # As in ActiveMQ, a restart does not count what the client has prefetched.
            await self._session.close(counts_deliveries=not self.server.is_stopping)
        self._session_closed.set()
        self.login.end()
        if (receipt := self._answers.last_receipt) is not None:
            self.send_frame("RECEIPT", {"receipt-id": receipt})
        self._give_up_in(_GOODBYE_S)
        # Closing a socket with unread input resets it, which can destroy the ERROR frame.
        received_bytes = -1
        while self._has_failed and not self.is_lost and received_bytes < self.intake.received_bytes:
            received_bytes = self.intake.received_bytes
            await asyncio.sleep(_QUIET_S)

    def _on_finished(self, _task: object) -> None:
        self._phase = _Phase.CLOSED
        self._session_closed.set()
        if not self.is_lost:
            self._close_socket()
        self.advance()
