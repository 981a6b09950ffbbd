"""Sends the messages of a session to its client, and follows their acknowledgements.

A message is *in flight* from the time it gets a packet id until its last acknowledgement. The
session's partition *holds* a record that was reported as in flight, so that no limit or TTL removes
it. The next connection *inherits* the held records, and sends them again with the same packet ids.
All changes reach the partition as reports of the `ProgressWriter`.

A record's own packet id follows from its offset. If that id is in use, the record gets a *spare*
one, which the partition must store before the message is sent.

A *live* message is not stored, and goes only to connected clients. `CatchUp` keeps it from
overtaking the backlog.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Protocol

from google.protobuf.empty_pb2 import Empty

from cluster.tasks import TaskGroupClosing
from node.base.background.timing import SLOW_RETRY_S
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.message import MqttMessage, is_topic_name, message_of
from node.messaging.mqtt.sessions.calls import SessionContext
from node.messaging.mqtt.sessions.feed import RecordFeed, buffered_size
from node.messaging.mqtt.sessions.throttle import SessionThrottle
from node.messaging.mqtt.sessions.writer import ProgressWriter
from node.partition.mqtt_session import held_packet_id, packet_id_of
from node.v1 import mqtt_sessions_pb2 as pb
from quorumq.v1.records_pb2 import Record

IN_FLIGHT_MAX = 1_024
SPARE_IDS = range(65_536 - IN_FLIGHT_MAX, 65_536)  # for records whose own packet id is in use
_MESSAGES_PER_TURN = 256
_NO_OFFSET = -1  # for a packet id that only awaits PUBCOMP, and whose record is settled


class SessionReceiver(Protocol):
    """Represents a connection. Its methods never call the session back before they return."""

    def room(self) -> int:
        """Returns how many more messages the client accepts now."""

    def deliver(self, message: MqttMessage, packet_id: int, is_duplicate: bool) -> bool:
        """Sends a PUBLISH, whose packet id is 0 at QoS 0. False discards the message."""

    def pubrel(self, packet_id: int) -> None:
        """Sends a PUBREL."""

    def release_live(self, count: int) -> None:
        """Sends the oldest of the deferred live messages before any further record."""

    def lost(self, why: RequestRefused) -> None:
        """Learns that the session has been deleted or taken, so the connection must end."""


class _Step(Enum):
    """A packet id passes through these in order, and may skip some."""

    INHERITED = auto()  # An earlier connection has sent it, and its record has yet to be read.
    HOLDING = auto()  # At QoS 2 or with a spare id, the session must hold the record first.
    READY = auto()  # It may be sent.
    SENT = auto()  # It awaits PUBACK or PUBREC.
    RELEASING = auto()  # The PUBREC must be durable before the PUBREL is sent.
    RELEASED = auto()  # It awaits PUBCOMP.
    DONE = auto()


@dataclass(slots=True, eq=False)
class _InFlight:
    offset: int
    packet_id: int
    step: _Step
    is_repeat: bool = False  # An earlier connection has held it.


@dataclass(slots=True, eq=False, repr=False)
class InFlightWindow:
    """Delivers in the order of offsets, and never has two messages with one packet id in flight."""

    context: SessionContext
    group_id: int
    epoch: int
    receiver: SessionReceiver
    writer: ProgressWriter
    feed: RecordFeed = field(init=False)
    _flights: dict[int, _InFlight] = field(default_factory=dict)  # by packet id
    # These are the packet ids of earlier connections, by offset.
    _inherited: dict[int, int] = field(default_factory=dict)
    _catch_up: CatchUp | None = None
    _subscription_id: str = ""
    _throttle: SessionThrottle | None = None  # once the queue has had a pause or a rate limit
    # Messages that are HOLDING or queued behind such a one, with their sizes in the feed.
    _waiting: deque[tuple[_InFlight, MqttMessage, int]] | None = None
    _maybe_sent_below: int = 0  # A lost connection may have sent lower offsets without a report.
    _is_sending: bool = False  # between `start` and `stop`
    _is_scheduled: bool = False  # A call of `_turn` is due.

    def __post_init__(self) -> None:
        self.feed = RecordFeed(self.context, self.group_id, self.epoch, self.wake, self.writer.end)

    def resume(self, status: pb.MqttSessionStatus) -> None:
        """Takes over the packet ids that earlier connections have left in flight."""
        state = status.state
        self._subscription_id = state.subscription_id
        for packet_id in state.released:
            self._flights[packet_id] = _InFlight(_NO_OFFSET, packet_id, _Step.RELEASED)
        self._inherited = {offset: held_packet_id(state, offset) for offset in state.held}
        for offset, packet_id in self._inherited.items():
            self._flights[packet_id] = _InFlight(offset, packet_id, _Step.INHERITED, is_repeat=True)
        self._maybe_sent_below = state.doubtful_below
        self.feed.open()
        if status.ready_records or state.held:
            self.catch_up()

    @property
    def has_backlog(self) -> bool:
        return bool(self._waiting) or not self.feed.is_drained

    def can_deliver(self) -> bool:
        return self.has_backlog and len(self._flights) < IN_FLIGHT_MAX

    def catch_up(self) -> None:
        """Defers live messages from now on, until the backlog has been sent."""
        release = self.receiver.release_live
        self._catch_up = self._catch_up or CatchUp(self.context, self.group_id, release, self.wake)
        self.feed.expect_records()
        self.wake()

    def defer_live(self, count: int) -> bool:
        """Returns whether the receiver must hold these live messages until `release_live`."""
        if self._catch_up is not None:
            self._catch_up.add(count)
        return self._catch_up is not None

    def _release_live(self, catch_up: CatchUp) -> None:
        if self.has_backlog:
            catch_up.advance(self._waiting[0][0].offset if self._waiting else self.feed.position)
        else:
            self._end_catch_up()

    def _end_catch_up(self) -> None:
        if self._catch_up is not None:
            self._catch_up.finish()
            self._catch_up = None

    def wait_reason(self) -> str:
        if self.feed.problem:
            return f"its session's queue cannot be read: {self.feed.problem}"
        if self._throttle is not None and self._throttle.is_waiting:
            return "its session's queue is paused, or has reached its rate limit"
        if self.writer.is_behind or (self._waiting and self._waiting[0][0].step is _Step.HOLDING):
            return "its session's queue has yet to store the latest deliveries"
        return ""

    def start(self) -> None:
        self._is_sending = True
        for packet_id, flight in list(self._flights.items()):
            if flight.step is _Step.RELEASED:
                self.receiver.pubrel(packet_id)
        self.wake()

    def stop(self) -> None:
        """Stops sending. Records that are held but unsent are repeats for the next connection."""
        self._is_sending = False
        self._waiting = None
        self._flights.clear()
        if self._throttle is not None:
            self._throttle.stop()
        self.feed.close()
        self._end_catch_up()

    def wake(self) -> None:
        if self._is_sending and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    # --- acknowledgements ------------------------------------------------------------------------

    def settle(self, packet_id: int) -> bool:
        """Ends a message at its PUBACK, or at a PUBREC that refuses it."""
        flight = self._flights.get(packet_id)
        if flight is None or not _may_be_answered(flight):
            return False
        self._finish(packet_id, flight)
        report = self.writer.later()
        report.held.pop(flight.offset, None)
        report.settled.append(flight.offset)
        self.wake()
        return True

    def pubrec(self, packet_id: int) -> bool:
        """Handles PUBREC. Like the other acknowledgements, it returns False for a packet id that
        does not await one."""
        if (flight := self._flights.get(packet_id)) is None:
            return False
        if flight.step is _Step.RELEASED:
            self.receiver.pubrel(packet_id)
        elif _may_be_answered(flight):
            self._release(packet_id, flight)
        return flight.step in (_Step.RELEASING, _Step.RELEASED)

    def pubcomp(self, packet_id: int) -> bool:
        flight = self._flights.get(packet_id)
        if flight is None or flight.step is not _Step.RELEASED:
            return False
        self._finish(packet_id, flight)
        self.writer.later().completed.append(packet_id)
        self.wake()
        return True

    def _release(self, packet_id: int, flight: _InFlight) -> None:
        """Reports a message of QoS 2 as received, and sends PUBREL once that is stored."""
        flight.step = _Step.RELEASING
        report = self.writer.now(partial(self._released, packet_id, flight))
        report.held.pop(flight.offset, None)
        report.settled.append(flight.offset)
        report.released.append(packet_id)
        if packet_id in report.completed:  # That was the previous message with this id.
            report.completed.remove(packet_id)

    def _released(self, packet_id: int, flight: _InFlight) -> None:
        flight.step = _Step.RELEASED
        if self._is_sending:
            self.receiver.pubrel(packet_id)

    def _finish(self, packet_id: int, flight: _InFlight) -> None:
        self._flights.pop(packet_id, None)
        flight.step = _Step.DONE

    # --- sending ---------------------------------------------------------------------------------

    def _turn(self) -> None:
        """Sends messages while the client has room, and then lets the feed read more."""
        self._is_scheduled = False
        records = self.feed.records
        room = self.receiver.room
        now_ms = self.context.wall_ms()
        unsent = len(records)
        is_restricted = self._subscription_id not in self.context.pauses.unrestricted
        is_held_back = False
        for _ in range(_MESSAGES_PER_TURN):
            if not self._is_sending:
                return
            if self._catch_up is not None:
                self._release_live(self._catch_up)
            if (free := room()) <= 0:
                break
            if is_restricted and (records or self._waiting) and not self._may_send():
                is_held_back = True
                break
            if self._waiting and self._waiting[0][0].step is not _Step.HOLDING:
                flight, message, size = self._waiting.popleft()
                self.feed.free(size)
                self._send(flight, message, now_ms)
                continue
            has_next = records and len(self._waiting or ()) < free
            if not has_next or not self._take_next(now_ms):
                break
        else:
            self.wake()
        if not self._waiting:
            self._waiting = None  # An empty deque takes 760 bytes.
        if sent := unsent - len(records):
            has_backlog = not (is_held_back or self.feed.is_drained)
            self.context.router.load.delivered(self, sent, has_backlog=has_backlog)
        self.feed.refill(max(0, min(room(), IN_FLIGHT_MAX - len(self._flights))))

    def _may_send(self) -> bool:
        """Returns False if a pause or a rate limit holds the next message back."""
        pauses = self.context.pauses
        if self._throttle is None and pauses.is_restricted(self._subscription_id):
            self._throttle = SessionThrottle(pauses, self._subscription_id, self.wake)
        return self._throttle is None or self._throttle.may_send()

    def _take_next(self, now_ms: int) -> bool:
        """Gives the next record its packet id. Returns False if it has to wait."""
        offset, data = self.feed.records[0]
        flight = None
        if packet_id := self._inherited.get(offset):
            flight = self._flights.get(packet_id)
            if flight is None or flight.offset != offset or flight.step is not _Step.INHERITED:
                self.feed.records.pop(0)
                self.feed.free(buffered_size(data))
                return True  # The client has acknowledged it without waiting for the repeat.
        else:
            if self._inherited:
                self._release_vanished(offset)
            if len(self._flights) >= IN_FLIGHT_MAX:
                return False
            packet_id = self._free_id(offset)
            if self.writer.is_behind:
                self.writer.now(self.wake)
                return False
        self.feed.records.pop(0)
        message = message_of(Record.FromString(data))
        flight = flight or self._new_flight(packet_id, offset, message, now_ms)
        if flight.step is _Step.INHERITED:
            flight.step = _Step.READY
        if self._waiting or flight.step is _Step.HOLDING:
            self._waiting = self._waiting or deque()
            self._waiting.append((flight, message, buffered_size(data)))
        else:
            self.feed.free(buffered_size(data))
            self._send(flight, message, now_ms)
        return True

    def _free_id(self, offset: int) -> int:
        """Returns the record's own packet id, or a spare one if that is in use."""
        if (packet_id := packet_id_of(offset)) not in self._flights:
            return packet_id
        return next(one for one in SPARE_IDS if one not in self._flights)

    def _release_vanished(self, below: int) -> None:
        """Frees the ids of inherited records that the feed has passed without finding them."""
        for packet_id, flight in self._flights.items():
            if flight.step is _Step.INHERITED and flight.offset < below:
                self._release(packet_id, flight)
        self._inherited = {
            offset: held_id for offset, held_id in self._inherited.items() if offset > below
        }

    def _new_flight(
        self, packet_id: int, offset: int, message: MqttMessage, now_ms: int
    ) -> _InFlight:
        flight = self._flights[packet_id] = _InFlight(offset, packet_id, _Step.READY)
        if is_spare := packet_id in SPARE_IDS:
            self.writer.later().spare_ids[offset] = packet_id
        if is_spare or (message.qos == 2 and not message.has_expired(now_ms)):
            flight.step = _Step.HOLDING
            self.writer.now(partial(self._held, flight))
        # The queue's cursor cannot pass a record that no report has named.
        self.writer.later().held[offset] = None
        return flight

    def _held(self, flight: _InFlight) -> None:
        flight.step = _Step.READY
        self.wake()

    def _send(self, flight: _InFlight, message: MqttMessage, now_ms: int) -> None:
        """Delivers a message, and settles it at once if no acknowledgement will follow."""
        if flight.step is not _Step.READY:
            return  # The client has acknowledged it without waiting for the repeat.
        offset = flight.offset
        qos = message.qos
        packet_id = flight.packet_id
        is_expired = not flight.is_repeat and message.has_expired(now_ms)
        may_have_been_sent = flight.is_repeat or (qos == 1 and offset < self._maybe_sent_below)
        is_duplicate = qos > 0 and may_have_been_sent
        is_sent = (
            not is_expired
            and is_topic_name(message.topic)
            and self.receiver.deliver(message, packet_id if qos else 0, is_duplicate)
        )
        if is_sent and self._throttle is not None:
            self._throttle.count_sent()
        if is_sent and qos:
            flight.step = _Step.SENT
        elif flight.is_repeat and qos == 2:
            self._release(packet_id, flight)  # The client may remember the packet id.
        else:
            self._finish(packet_id, flight)
            report = self.writer.later()
            report.held.pop(offset, None)
            if is_expired:
                report.expired.append(offset)
            else:
                report.settled.append(offset)
            if not (is_sent or is_expired):
                report.discarded.append(offset)


def _may_be_answered(flight: _InFlight) -> bool:
    """Returns whether the client may have the PUBLISH, from this connection or an earlier one."""
    step = flight.step
    return step is _Step.SENT or (flight.is_repeat and step in (_Step.INHERITED, _Step.READY))


@dataclass(eq=False, repr=False)
class CatchUp:
    """Orders live messages, which the session does not store, among the records of its backlog. A
    message belongs where the queue ended when it arrived, which only the leader knows. `release`
    gets the number of those that are due."""

    context: SessionContext
    group_id: int
    release: Callable[[int], None]
    wake: Callable[[], None]

    def __post_init__(self) -> None:
        self._placed: deque[tuple[int, int]] = deque()  # offsets, with their numbers of messages
        self._unplaced = 0  # the number of messages whose offset the leader has yet to report
        self._task: asyncio.Task[None] | None = None

    def add(self, count: int) -> None:
        self._unplaced += count
        with suppress(TaskGroupClosing):
            self._task = self._task or self.context.tasks.start(self._place(), name="session end")

    def advance(self, offset: int) -> None:
        """Notes that all records below the offset have been passed on."""
        while self._placed and self._placed[0][0] <= offset:
            _, count = self._placed.popleft()
            self.release(count)

    def finish(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self.release(self._unplaced + sum(count for _, count in self._placed))

    async def _place(self) -> None:
        """Asks the leader where the queue ends, and places the new live messages at that offset."""
        context = self.context
        group_id = self.group_id
        while count := self._unplaced:
            try:
                async with context.call_slots(group_id):
                    status = await context.router.ask(
                        group_id, context.calls.describe, Empty(), Deadline(HOLD_S)
                    )
            except RequestRefused:  # The feed ends the session if that is final.
                await asyncio.sleep(SLOW_RETRY_S)
            else:
                self._unplaced -= count
                self._placed.append((status.end_offset, count))
                self.wake()
        self._task = None
