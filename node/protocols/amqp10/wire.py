"""Writes the frames of one session, and implements its flow control (AMQP 1.0, section 2.5.6).

Each side numbers its transfer frames, and announces in flow frames a *window* of how many more it
accepts. A *delivery* is one message, which takes several transfers if it exceeds the frame size.

Counters here never wrap. They are reduced to 32 bits when they are sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from node.protocols.amqp.deliveries import NodeDeliveries
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.errors import Amqp10Error, Condition, ConnectionFailure, SessionFailure
from node.protocols.amqp10.frames import (
    HEADER_BYTES,
    TRANSFER_BYTES,
    frame,
    serial_distance,
    transfer_frame,
)
from node.protocols.amqp10.termini import Peer, Resolver
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.intake import Intake

# Link credit and the intake limit a publisher, so the window is renewed without conditions.
INCOMING_WINDOW = 65_536
OUTGOING_WINDOW = 0x7FFF_FFFF


class Host(Peer, Protocol):
    """Describes a connection to its sessions and links."""

    intake: Intake
    budget: MemoryBudget
    frame_bytes_max: int  # of those that the node sends
    resolvers: list[Resolver]
    node_deliveries: NodeDeliveries

    @property
    def is_writable(self) -> bool: ...

    @property
    def has_failed(self) -> bool:
        """Returns whether the connection is ending for another reason than the client's close."""

    def block(self, work: Awaitable[None], size: int, fail: Callable[[Exception], None]) -> None:
        """Holds back later frames until `work`, for a frame of `size` bytes, has ended."""

    def hold_partial(self, size: int) -> None:
        """Counts bytes of incomplete messages, or releases them. Raises InputTooLarge."""

    def resume_output(self) -> None: ...

    def fail(self, failure: Exception) -> None: ...

    def report(self, error: Amqp10Error, what: str) -> None: ...

    async def closing_step(self, step: Callable[[], Awaitable[Any] | None]) -> Amqp10Error | None:
        """Runs a step within the time that closing allows, and returns its error."""


@dataclass(slots=True)
class _Unsent:
    """A delivery of several frames, whose payload has been sent up to the index `at`."""

    handle: int
    delivery: int
    is_settled: bool
    payload: bytes
    at: int = 0


class SessionWire:
    """Sends one delivery at a time. `fail` ends the session."""

    def __init__(
        self, host: Host, channel: int, begin: p.Begin, fail: Callable[[Amqp10Error], None]
    ) -> None:
        self.host = host
        self.channel = channel
        self.fail = fail
        self.is_open = True
        self.has_failed = False
        self.next_delivery = 0
        self.unsent: _Unsent | None = None  # This delivery waits for the window or the socket.
        self._next_incoming = begin.next_outgoing_id  # the number of the client's next transfer
        self._renew_window_at = self._next_incoming + INCOMING_WINDOW // 2
        self._next_outgoing = 0  # the number of the node's next transfer
        self._remote_window = begin.incoming_window  # how many more the client accepts

    def room(self) -> int:
        """Returns how many deliveries of one frame each may begin."""
        is_ready = self.is_open and self.unsent is None and self.host.is_writable
        return self._remote_window if is_ready else 0

    def count_transfer(self) -> None:
        """Counts a transfer from the client, and renews the node's window when half is used."""
        self._next_incoming += 1
        if self._next_incoming >= self._renew_window_at:
            self.send_flow()

    def take_window(self, flow: p.Flow) -> bool:
        """Updates the client's window from its flow, and returns whether it has reopened."""
        in_flight = serial_distance(flow.next_incoming_id or 0, self._next_outgoing)
        if in_flight < 0:
            text = "next-incoming-id is beyond the transfers that have been sent"
            raise SessionFailure(Condition.WINDOW_VIOLATION, text)
        was_closed = not self._remote_window
        self._remote_window = max(0, flow.incoming_window - in_flight)
        return was_closed and self._remote_window > 0

    def send(self, body: bytes) -> None:
        if HEADER_BYTES + len(body) <= self.host.frame_bytes_max:
            self.host.output.send(frame(self.channel, body))
        else:
            text = f"an answer of {len(body)} bytes does not fit into a frame"
            self.host.fail(ConnectionFailure(Condition.FRAME_SIZE_TOO_SMALL, text))

    def send_flow(self, **link_fields: Any) -> None:
        self._renew_window_at = self._next_incoming + INCOMING_WINDOW // 2
        flow = p.Flow(
            next_incoming_id=self._next_incoming & p.UINT_MAX,
            incoming_window=INCOMING_WINDOW,
            next_outgoing_id=self._next_outgoing & p.UINT_MAX,
            outgoing_window=OUTGOING_WINDOW,
            **link_fields,
        )
        self.send(flow.encode())

    def deliver(self, handle: int, payload: bytes, is_settled: bool) -> None:
        """Sends the delivery with the id `next_delivery`. There must be room."""
        host = self.host
        delivery = self.next_delivery & p.UINT_MAX
        self.next_delivery += 1
        if TRANSFER_BYTES + len(payload) <= host.frame_bytes_max:
            self._next_outgoing += 1
            self._remote_window -= 1
            host.output.send(
                transfer_frame(self.channel, handle, delivery, is_settled, False, payload)
            )
            return
        self.unsent = _Unsent(handle, delivery, is_settled, payload)
        host.output.keep(len(payload))
        self.continue_delivery()

    def continue_delivery(self) -> None:
        """Sends further frames of `unsent`, while the client's window and the socket allow it.

        A tight sending budget does not stop it, because only sending frees the message's memory.
        """
        output = self.host.output
        while self.unsent is not None and self._remote_window and output.has_room:
            unsent = self.unsent
            start = unsent.at
            unsent.at += self.host.frame_bytes_max - TRANSFER_BYTES
            has_more = unsent.at < len(unsent.payload)
            self._next_outgoing += 1
            self._remote_window -= 1
            fields = unsent.handle, unsent.delivery, unsent.is_settled, has_more
            output.send(transfer_frame(self.channel, *fields, unsent.payload[start : unsent.at]))
            if not has_more:
                self._clear_unsent(unsent)

    def is_sending(self, handle: int) -> bool:
        return self.unsent is not None and self.unsent.handle == handle

    def abandon(self) -> None:
        """Drops the rest of a delivery whose link detaches."""
        if self.unsent is not None:
            self._clear_unsent(self.unsent)
            asyncio.get_running_loop().call_soon(self.host.resume_output)

    def _clear_unsent(self, unsent: _Unsent) -> None:
        self.unsent = None
        self.host.output.keep(-len(unsent.payload))
