"""Bounds the memory that all AMQP connections of a node hold together."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Protocol

from node.protocols.transit_bytes import TransitBytes, TransitHolder

# Above these totals, the connection with the oldest large transfer is closed.
RECEIVING_BYTES_MAX = SENDING_BYTES_MAX = 128 << 20
# A body above this size is read only when its whole size has been reserved. It keeps that room
# while it waits for its channel.
LARGE_BODY_BYTES = 128 << 10
RESERVED_BYTES_MAX = 64 << 20
# While others wait for a reservation, a body must advance by LARGE_BODY_BYTES in this time.
STALLED_CHECKS = 5
# If nobody gets a reservation for this many seconds, the largest holders are closed.
STARVED_CHECKS = 60
# Deliveries wait while the connections with a large output hold this much together.
LARGE_OUTPUT_BYTES, LARGE_OUTPUTS_BYTES_HIGH = 1 << 20, 48 << 20
NODE_CHANNELS_MAX = 65_536


class BudgetedConnection(TransitHolder, Protocol):
    """Describes a connection to the budget."""

    @property
    def received_bytes(self) -> int: ...

    @property
    def is_reading(self) -> bool: ...

    def pause_reading(self, holder: object) -> None: ...

    def resume_reading(self, holder: object) -> None: ...

    def resume_deliveries(self) -> None: ...


class AmqpBudget:
    """Makes large messages take turns, so that well-behaved clients wait and are not evicted."""

    def __init__(self) -> None:
        self.receiving = TransitBytes(RECEIVING_BYTES_MAX)
        self.sending = TransitBytes(SENDING_BYTES_MAX)
        self.channels = 0
        self.is_congested = False
        self.connections: dict[BudgetedConnection, None] = {}
        self._large_outputs = TransitBytes(SENDING_BYTES_MAX)
        self._reserved_bytes = 0
        self._reserved: dict[BudgetedConnection, int] = {}
        self._kept: dict[BudgetedConnection, int] = {}  # These bodies are complete.
        self._starved_checks = 0
        self._waiting: dict[BudgetedConnection, int] = {}  # in order of arrival
        # These are the received bytes at the last advance, and the checks since then.
        self._progress: dict[BudgetedConnection, tuple[int, int]] = {}

    @property
    def is_input_scarce(self) -> bool:
        return self.receiving.total > RECEIVING_BYTES_MAX // 4

    def reserve(self, connection: BudgetedConnection, size: int) -> None:
        """Pauses the connection until there is room for a body.

        A connection that holds a reservation does not wait, because it could never release it.
        """
        is_full = self._waiting or self._reserved_bytes + size > RESERVED_BYTES_MAX
        if is_full and connection not in self._reserved:
            self._waiting[connection] = self._waiting.get(connection, 0) + size
            connection.pause_reading(self)
        else:
            self._grant(connection, size)

    def reserved_by(self, connection: BudgetedConnection) -> int:
        return self._reserved.get(connection, 0)

    def release(self, connection: BudgetedConnection, size: int) -> None:
        """Ends a reservation, or the wait for it."""
        if self._waiting.pop(connection, 0):
            connection.resume_reading(self)
        size = min(size, self._reserved.get(connection, 0))
        self._reserved_bytes -= size
        if left := self._reserved.get(connection, 0) - size:
            self._reserved[connection] = left
        else:
            self._reserved.pop(connection, None)
            self._progress.pop(connection, None)
        self._admit_waiters()

    def keep(self, connection: BudgetedConnection, size: int) -> None:
        """Counts a large command that waits for its channel. A negative size releases it."""
        self._reserved_bytes += size
        if kept := self._kept.pop(connection, 0) + size:
            self._kept[connection] = kept
        self._admit_waiters()

    def hold_output(self, connection: BudgetedConnection, size: int) -> None:
        """Sets how many bytes wait for the client to read them."""
        self.sending.hold(connection, size)
        self._large_outputs.hold(connection, size if size >= LARGE_OUTPUT_BYTES else 0)
        was_congested = self.is_congested
        self.is_congested = self._large_outputs.total >= LARGE_OUTPUTS_BYTES_HIGH
        if was_congested and not self.is_congested:
            asyncio.get_running_loop().call_soon(self._resume_deliveries)

    def forget(self, connection: BudgetedConnection) -> None:
        self.connections.pop(connection, None)
        self.receiving.hold(connection, 0)
        self.hold_output(connection, 0)
        self._waiting.pop(connection, None)
        self.release(connection, self._reserved.get(connection, 0))

    async def watch(self) -> None:
        """Keeps clients whose large messages do not advance from delaying others for long."""
        while True:
            await asyncio.sleep(1.0)
            if self.is_congested:
                self._large_outputs.evict_stalled()
            for connection in list(self._reserved) if self._waiting else ():
                self._check_progress(connection)
            self._starved_checks = self._starved_checks + 1 if self._waiting else 0
            if self._starved_checks >= STARVED_CHECKS:
                self._evict_largest()

    def _admit_waiters(self) -> None:
        while self._waiting:
            waiter, wanted = next(iter(self._waiting.items()))
            if self._reserved_bytes + wanted > RESERVED_BYTES_MAX:
                break
            del self._waiting[waiter]
            self._starved_checks = 0
            self._grant(waiter, wanted)
            waiter.resume_reading(self)

    def _evict_largest(self) -> None:
        held = Counter(self._reserved) + Counter(self._kept)
        missing = self._reserved_bytes + next(iter(self._waiting.values())) - RESERVED_BYTES_MAX
        for connection, size in held.most_common():
            if missing <= 0:
                break
            missing -= size
            connection.abort("its messages have waited too long, and others need the memory")

    def _grant(self, connection: BudgetedConnection, size: int) -> None:
        self._reserved_bytes += size
        self._reserved[connection] = self._reserved.get(connection, 0) + size

    def _check_progress(self, connection: BudgetedConnection) -> None:
        received = connection.received_bytes
        before, checks = self._progress.get(connection, (received, 0))
        if received - before >= LARGE_BODY_BYTES or not connection.is_reading:
            before, checks = received, 0
        self._progress[connection] = before, checks + 1
        if checks >= STALLED_CHECKS:
            connection.abort("it has stalled within a message, and others need the memory")

    def _resume_deliveries(self) -> None:
        """Starts with the connections that did not get a turn the last time."""
        for connection in list(self.connections):
            if self.is_congested:
                break
            self.connections[connection] = self.connections.pop(connection)
            connection.resume_deliveries()
