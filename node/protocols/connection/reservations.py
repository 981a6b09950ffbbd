"""Makes large message bodies take turns, so that well-behaved clients wait and are not evicted."""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from node.protocols.connection.transit_bytes import TransitHolder

# A body above this size is read only when its whole size has been reserved. It keeps that room
# while it waits to be executed.
LARGE_BODY_BYTES = 128 << 10
RESERVED_BYTES_MAX = 64 << 20
# While others wait for a reservation, a body must advance by LARGE_BODY_BYTES in this many seconds.
STALLED_CHECKS = 5
# If nobody gets a reservation for this many seconds, the largest holders are closed.
STARVED_CHECKS = 60


class BodyReader(TransitHolder, Protocol):
    """Describes the input of a connection to the reservations."""

    received_bytes: int
    is_reading: bool

    def pause(self, holder: object) -> None: ...

    def resume(self, holder: object) -> None: ...


class BodyReservations:
    """Grants reservations in order of arrival."""

    def __init__(self) -> None:
        self._reserved_bytes = 0
        self._reserved: dict[BodyReader, int] = {}
        self._kept: dict[BodyReader, int] = {}  # These bodies are complete.
        self._starved_checks = 0
        self._waiting: dict[BodyReader, int] = {}
        # These are the received bytes at the last advance, and the checks since then.
        self._progress: dict[BodyReader, tuple[int, int]] = {}

    def reserve(self, reader: BodyReader, size: int) -> None:
        """Pauses the reader until there is room for a body.

        A reader that holds a reservation does not wait, because it could never release it.
        """
        is_full = self._waiting or self._reserved_bytes + size > RESERVED_BYTES_MAX
        if is_full and reader not in self._reserved:
            self._waiting[reader] = self._waiting.get(reader, 0) + size
            reader.pause(self)
        else:
            self._grant(reader, size)

    def reserved_by(self, reader: BodyReader) -> int:
        return self._reserved.get(reader, 0)

    def release(self, reader: BodyReader, size: int) -> None:
        """Ends a reservation, or the wait for it."""
        if self._waiting.pop(reader, 0):
            reader.resume(self)
        size = min(size, self._reserved.get(reader, 0))
        self._reserved_bytes -= size
        if left := self._reserved.get(reader, 0) - size:
            self._reserved[reader] = left
        else:
            self._reserved.pop(reader, None)
            self._progress.pop(reader, None)
        self._admit_waiters()

    def keep(self, reader: BodyReader, size: int) -> None:
        """Counts a large command that waits to be executed. A negative size releases it."""
        self._reserved_bytes += size
        if kept := self._kept.pop(reader, 0) + size:
            self._kept[reader] = kept
        self._admit_waiters()

    def check(self) -> None:
        """Evicts the clients that delay others. It must be called once per second."""
        for reader in list(self._reserved) if self._waiting else ():
            self._check_progress(reader)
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
            waiter.resume(self)

    def _evict_largest(self) -> None:
        held = Counter(self._reserved) + Counter(self._kept)
        missing = self._reserved_bytes + next(iter(self._waiting.values())) - RESERVED_BYTES_MAX
        for reader, size in held.most_common():
            if missing <= 0:
                break
            missing -= size
            reader.abort("its messages have waited too long, and others need the memory")

    def _grant(self, reader: BodyReader, size: int) -> None:
        self._reserved_bytes += size
        self._reserved[reader] = self._reserved.get(reader, 0) + size

    def _check_progress(self, reader: BodyReader) -> None:
        received = reader.received_bytes
        before, checks = self._progress.get(reader, (received, 0))
        if received - before >= LARGE_BODY_BYTES or not reader.is_reading:
            before, checks = received, 0
        self._progress[reader] = before, checks + 1
        if checks >= STALLED_CHECKS:
            reader.abort("it has stalled within a message, and others need the memory")
