"""Runs one MQTT connection.

Packets start in the order of their arrival. Messages and acknowledgements overlap, and any other
packet that has to wait for the cluster holds back the later ones, except for pings. A connection
ends in these steps: its input ends, the accepted messages are acknowledged, the session closes, and
the socket does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from enum import Enum, auto
from functools import partial

from node.api.admin.connections.calls import ConsumerState
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.client import ClientConnection
from node.protocols.connection.heartbeats import enable_keepalive
from node.protocols.connection.intake import Parser
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from node.protocols.connection.server import ProtocolServer
from node.protocols.mqtt.conversation import Conversation
from node.protocols.mqtt.encoder import Encoder
from node.protocols.mqtt.handshake import RECEIVE_MAX
from node.protocols.mqtt.keep_alive import KeepAlive
from node.protocols.mqtt.packets import V5, Connect, Kind, Packet, Ping, Publish
from node.protocols.mqtt.parser import PACKET_BYTES_MAX, PacketParser
from node.protocols.mqtt.reasons import MqttError, Reason, error_of
from node.protocols.mqtt.session import Blocking, Session
from quorumq.v1.connections_pb2 import ConnectionInfo

LOGIN_S_MAX = 10.0
# A client may send for a while without reading. Its packets wait once this much output is unread.
UNREAD_BYTES_MAX = 2 << 20
# A connection whose input has ended has this long to finish its packets.
FINISHING_S_MAX = 30.0
_EVICTION_S = 1.0
_GOODBYE_S = 2.0
_QUIET_S = 0.05
_READ_AHEAD_BYTES = 64 << 10  # Reading goes on behind a packet that waits, to notice a disconnect.
_PING_SEARCH_S = 0.2  # Input waits so long before a ping overtakes it.
_DECODED_AHEAD_MAX = 128  # steps before each search for a ping
_TRANSPORT_BYTES_HIGH = 16 << 10
_STEPS_PER_TURN = 512
_FIELD_BYTES_PER_STEP = 16  # Apart from a message, a packet can have a field for every few bytes.
_KIND_NAMES = {kind.value: kind.name for kind in Kind}


class _Phase(Enum):
    TAKING = auto()
    ANSWERING = auto()  # No further packet starts.
    CLOSING = auto()  # The session is closing.
    CLOSED = auto()  # Only the socket may be left.


class MqttConnection(ClientConnection):
    """Serves MQTT over TCP. A subclass can put a layer between the packets and the socket."""

    closing_log_format = "closing the MQTT connection of %s: %a"

    def __init__(self, server: ProtocolServer) -> None:
        self._packets = PacketParser()
        super().__init__(server, self._new_input(), "MqttConnect")
        self.protocol = "mqtt"
        self._phase = _Phase.TAKING
        self._conversation: Conversation | None = None
        self._session: Session | None = None  # This is set once CONNACK has been sent.
        self._keep_alive: KeepAlive | None = None
        self._task: asyncio.Task[None] | None = None  # This runs a packet, or closes the session.
        self._ping_search: asyncio.TimerHandle | None = None
        self._error: MqttError | None = None
        self._reserved_bytes = 0
        self._steps_left = _STEPS_PER_TURN
        self._has_eof = self._is_awake = self._is_terminated = False
        self._give_up_at = float("inf")
        self.set_deadline(LOGIN_S_MAX, partial(self.abort, "it has not logged in in time"))

    # --- the layer below the packets

    def _new_input(self) -> Parser:
        return self._packets

    def _decode(self) -> bool:
        """Passes more input to the packet parser, and returns False if there is none."""
        return False

    def _decode_ahead(self) -> bool:
        """Does the same while packets wait, so it must not end the input."""
        return False

    def _close_socket(self) -> None:
        self.output.close()

    def send(self, packet: bytes) -> None:
        self._write(packet)

    def _write(self, data: bytes) -> None:
        self.output.send(data)
        if self.output.is_paused:  # The transport's buffer must show the whole backlog.
            self.output.flush()

    # --- what the conversation and the session use

    @property
    def is_taking(self) -> bool:
        return self._phase is _Phase.TAKING

    def on_logged_in(self) -> None:
        """From here on, it is the client that waits for the node."""
        if self._give_up_at == float("inf"):
            self.clear_deadline()
        self.server.listener.mark_busy(self.transport)

    def on_connected(self, connack: bytes) -> None:
        assert self._conversation is not None
        self.send(connack)
        self._session, self._packets.bytes_max = self._conversation.session, PACKET_BYTES_MAX
        if interval_s := self._conversation.keep_alive_s:
            self._keep_alive = KeepAlive(interval_s, self._is_held_up, self._on_silence)
        self.wake()

    def count_error(self, error: MqttError) -> None:
        errors = self.server.counted.errors
        errors[error.reason.name] = errors.get(error.reason.name, 0) + 1

    def advance_soon(self) -> None:
        asyncio.get_running_loop().call_soon(self.intake.advance)

    def wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            asyncio.get_running_loop().call_soon(self._take_delivery_turn)

    def lose(self, why: RequestRefused) -> None:
        self.fail(error_of(why))
        self._give_up_in(_EVICTION_S)

    def _take_delivery_turn(self) -> None:
        """One message can wake thousands of connections, which must not all run at once."""
        if (turns := self.server.node.turns).is_exhausted:
            turns.defer(self._take_delivery_turn)
        else:
            self._is_awake = False
            turns.run(self._deliver)

    def _deliver(self) -> None:
        if self._session is not None and self._phase is _Phase.TAKING:
            try:
                self._session.deliver()
            except Exception as failure:
                self.fail(error_of(failure))

    # --- what operators see

    def add_details(self, info: ConnectionInfo) -> None:
        super().add_details(info)
        if self._conversation is not None:
            info.heartbeat_ms = self._conversation.keep_alive_s * 1000
        if self._phase is not _Phase.TAKING:
            info.state = "closing"

    def held_messages(self) -> int:
        return 0 if self._session is None else self._session.client.held_messages

    def consumers(self) -> Iterator[ConsumerState]:
        return iter(()) if self._session is None else self._session.client.consumers()

    # --- the connection layer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        enable_keepalive(transport)
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(_TRANSPORT_BYTES_HIGH)

    def data_received(self, data: bytes) -> None:
        if self._keep_alive is not None:
            self._keep_alive.heard_at = asyncio.get_running_loop().time()
        super().data_received(data)

    def eof_received(self) -> bool:
        self._has_eof = True
        self._expect_end()
        return True

    def on_lost(self) -> None:
        self._give_up_at = float("inf")  # The layer has cleared the deadline.
        self._expect_end()

    def resume_output(self) -> None:
        self.wake()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.advance_soon()

    def advance(self) -> None:
        is_waiting = False
        if self._phase is _Phase.TAKING:
            is_waiting = not self.intake.is_discarding and self._take_packets()
            if not is_waiting and (self.is_lost or self._has_eof or self.intake.is_discarding):
                self.end_input()
        is_answering = self._session is not None and bool(self._session.answers)
        if self._phase is _Phase.ANSWERING and self._task is None and not is_answering:
            self._phase = _Phase.CLOSING
            self._task = self.server.tasks.start(self._finish(), name="closing")
            self._task.add_done_callback(self._on_finished)
            self._end_task_if_terminated()
        if self._phase is _Phase.CLOSED and self.is_lost:
            self.clear_deadline()
            self.release()
        is_full = is_waiting and self._parser.size >= _READ_AHEAD_BYTES
        self.intake.settle(is_full=is_full or self._has_eof)
        if is_waiting and (self._parser.size or not self.intake.is_reading):
            self._search_ping_soon()

    # --- packets

    def _take_packets(self) -> bool:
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
                if (packet := self._packets.next_packet()) is not None:
                    self._start(packet, self._packets.packet_bytes)
                elif not (self._reserve() or self._decode()):
                    return False
            except Exception as failure:
                self.fail(error_of(failure))
        return False

    def _must_wait(self) -> bool:
        if self._task is not None or self.intake.is_stopped:
            return True
        if self._session is not None and len(self._session.answers) >= RECEIVE_MAX:
            return True
        return self.output.is_paused and self._has_much_unread()

    def _has_much_unread(self) -> bool:
        return not self.is_lost and self.transport.get_write_buffer_size() >= UNREAD_BYTES_MAX

    def _reserve(self) -> bool:
        """Asks for room for a large incomplete packet, and returns whether it has just done so."""
        if self._reserved_bytes or self._packets.packet_bytes <= LARGE_BODY_BYTES:
            return False
        self._reserved_bytes = self._packets.packet_bytes
        self.intake.reserve(self._reserved_bytes)
        return True

    def _release_reservation(self) -> None:
        if self._reserved_bytes:
            self.intake.release(self._reserved_bytes)
            self._reserved_bytes = 0

    def _start(self, packet: Packet, size: int) -> None:
        self.server.counted.count(_KIND_NAMES[self._packets.first_byte >> 4])
        message_bytes = len(packet.topic) + len(packet.payload) if type(packet) is Publish else 0
        self._steps_left -= (size - message_bytes) // _FIELD_BYTES_PER_STEP
        if self._conversation is None:
            assert isinstance(packet, Connect)
            self._conversation = Conversation(self, packet, self._packets.level == V5)
        if (blocking := self._conversation.execute(packet, size)) is not None:
            self.intake.hold_command(size)
            self._task = self.server.tasks.start(self._await(blocking), name="packet")
            self._task.add_done_callback(partial(self._unblock, size, blocking))
        self._release_reservation()

    async def _await(self, blocking: Blocking) -> None:
        try:
            await blocking
        except Exception as failure:
            self.fail(error_of(failure))

    def _unblock(self, size: int, blocking: Blocking, _task: object) -> None:
        blocking.close()  # The task may have been cancelled before it began.
        self._task = None
        self.intake.hold_command(-size)
        self.intake.advance()

    # --- keep-alive

    def _search_ping_soon(self) -> None:
        if self._ping_search is None and self._session is not None:
            loop = asyncio.get_running_loop()
            self._ping_search = loop.call_later(_PING_SEARCH_S, self._search_ping)

    def _search_ping(self) -> None:
        """Answers a ping behind packets that wait, because its client would otherwise give up."""
        assert self._session is not None
        self._ping_search = None
        if not self.is_taking or self.is_lost or self._has_eof or self._has_much_unread():
            return
        try:
            has_more = all(self._decode_ahead() for _ in range(_DECODED_AHEAD_MAX))
            # A ping cannot be found in a socket that is not read, so one is assumed to be there.
            unheard = None if self.intake.is_reading else self._keep_alive
            if is_found := self._packets.take_ping():
                self.server.counted.count(Kind.PINGREQ.name)
            if is_found or (unheard is not None and unheard.take_presumed_ping()):
                self._session.execute(Ping(), 0)
        except Exception as failure:
            self.fail(error_of(failure))
            return
        if has_more or unheard is not None or not self._packets.is_searched:
            self._search_ping_soon()

    def _is_held_up(self) -> bool:
        return not self.intake.is_reading and not self._has_much_unread()

    def _on_silence(self) -> None:
        self.fail(MqttError(Reason.KEEP_ALIVE_TIMEOUT, "it has missed its keep-alive interval"))

    # --- closing

    def fail(self, error: MqttError) -> None:
        """Closes with the reason, which follows the acknowledgements of the earlier packets."""
        if self._error is None and self._phase in (_Phase.TAKING, _Phase.ANSWERING):
            self._error = error
            self.count_error(error)
            self.log_closing(str(error))
        self.end_input()

    def close(self, why: str) -> None:
        self.fail(MqttError(Reason.ADMINISTRATIVE_ACTION, why))

    def on_revoked(self, why: str) -> None:
        self.fail(MqttError(Reason.NOT_AUTHORIZED, why))

    def shut_down(self, within_s: float) -> None:
        self.fail(MqttError(Reason.SERVER_SHUTTING_DOWN, "the node is shutting down"))
        self._give_up_in(within_s)

    async def evict(self, why: str) -> None:
        self.close(why)
        self._give_up_in(_EVICTION_S)
        await asyncio.wait([self.closed], timeout=_EVICTION_S + _GOODBYE_S)

    def abort(self, why: str = "") -> None:
        super().abort(why)
        self._stop_waiting()

    def terminate(self) -> None:
        self._is_terminated = True
        self.abort()
        self._end_task_if_terminated()

    def _end_task_if_terminated(self) -> None:
        """The session only has to begin its closing, so the task still takes its first step."""
        if self._is_terminated and self._task is not None:
            asyncio.get_running_loop().call_soon(self._task.cancel)

    def _stop_waiting(self) -> None:
        """The client will send again whatever has not been acknowledged."""
        self.end_input()
        if self._session is not None:
            self._session.abandon_answers()
        if self._task is not None and self._phase is _Phase.ANSWERING:
            self._task.cancel()

    def _expect_end(self) -> None:
        """Executes the packets that have been received, as a client need not wait for answers."""
        self.output.stop_deliveries()
        self.intake.stop_pausing()
        self._give_up_in(FINISHING_S_MAX)
        self.advance()

    def end_input(self) -> None:
        if self._phase is _Phase.TAKING:
            self._phase = _Phase.ANSWERING
            self.intake.discard()
            self._release_reservation()
            self.intake.stop_pausing()
            self.output.stop_deliveries()
            self._give_up_in(FINISHING_S_MAX)
        asyncio.get_running_loop().call_soon(self.advance)

    def _give_up_in(self, delay_s: float) -> None:
        at = asyncio.get_running_loop().time() + delay_s
        if at < self._give_up_at and not self.closed.done():
            self._give_up_at = at
            self.set_deadline(delay_s, self._give_up)

    def _give_up(self) -> None:
        if self._phase is _Phase.CLOSED:
            self.abort()
        else:
            self._give_up_at = float("inf")
            self._stop_waiting()

    async def _finish(self) -> None:
        if self._keep_alive is not None:
            self._keep_alive.cancel()
        if self._ping_search is not None:
            self._ping_search.cancel()
        if farewell := self._farewell():
            self.send(farewell)
            self.output.flush()
        elif self._error is not None:  # A successor's CONNACK must find this connection closed.
            self._close_socket()
        if self._conversation is not None:
            await self._conversation.close()
        self.login.end()
        # Closing a socket with unread input resets it, which can destroy the last packet.
        received_bytes, rounds = -1, _GOODBYE_S / _QUIET_S if farewell else 0
        while rounds > 0 and not self.is_lost and received_bytes < self.intake.received_bytes:
            received_bytes, rounds = self.intake.received_bytes, rounds - 1
            await asyncio.sleep(_QUIET_S)

    def _farewell(self) -> bytes:
        if (error := self._error) is None:
            return b""
        if self._conversation is not None:
            return self._conversation.farewell(error)
        return Encoder(self._packets.level == V5, {}).refusal(error)

    def _on_finished(self, _task: object) -> None:
        self._phase, self._task = _Phase.CLOSED, None
        if not self.is_lost:
            self._close_socket()
            self._give_up_at = float("inf")
            self._give_up_in(_GOODBYE_S)
        self.advance()
