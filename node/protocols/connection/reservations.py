"""Reserves memory for large message bodies before they are read.

A connection's `Intake` reserves the announced size of a body, and stops reading until that is
granted. Well-behaved clients therefore wait for memory, instead of being evicted for using it.
"""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from node.base.shares import UserShares
from node.protocols.connection.transit_bytes import TransitHolder

# A body above this size is read only when its whole size has been reserved. It keeps that room
# while it waits to be executed.
LARGE_BODY_BYTES = 128 << 10
RESERVED_BYTES_MAX = 64 << 20  # for one user
# While others wait for a reservation, a body must advance by LARGE_BODY_BYTES in this many seconds.
STALLED_CHECKS = 5
# If a user gets no reservation for this many seconds, the largest holders in its way are closed.
STARVED_CHECKS = 60


class BodyReader(TransitHolder, Protocol):
    """Describes the input of a connection to the reservations."""

    received_bytes: int
    is_reading: bool

    def pause(self, holder: object) -> None: ...

    def resume(self, holder: object) -> None: ...


class BodyReservations:
    """Grants the reservations of each user in order of arrival. Users take turns.

    A body's bytes move through `_waiting` (only if there is no room), `_reserved` while it arrives,
    and `_awaiting_execution`. The last two count toward the user's share. A reader is evicted if it
    *stalls* within a body while others wait, or if a waiting user *starves* because of it.
    """

    def __init__(self) -> None:
        self._shares = UserShares(RESERVED_BYTES_MAX)
        self._reserved: dict[BodyReader, int] = {}  # bytes of bodies that are arriving
        self._awaiting_execution: dict[
            BodyReader, int
        ] = {}  # bytes of complete bodies that await execution
        # A reader is charged to one user while it holds or awaits room, even if it logs in anew.
        self._users: dict[BodyReader, str] = {}
        # For each user, the waiting readers in order of arrival, and the bytes that each wants.
        self._waiting: dict[str, dict[BodyReader, int]] = {}
        self._starved_checks = Counter[str]()  # how many checks each user has waited in vain
        # Each reader's `received_bytes` when it last made progress, and the checks since then.
        self._progress: dict[BodyReader, tuple[int, int]] = {}

    def reserve(self, reader: BodyReader, size: int) -> None:
        """Pauses the reader until there is room for a body.

        A reader that holds a reservation does not wait, because it could never release it.
        """
        user = self._users.setdefault(reader, reader.account)
        is_full = user in self._waiting or not self._shares.fits(user, size)
        if is_full and reader not in self._reserved:
            queue = self._waiting.setdefault(user, {})
            queue[reader] = queue.get(reader, 0) + size
            reader.pause(self)
        else:
            self._add_bytes(self._reserved, reader, size)

    def reserved_by(self, reader: BodyReader) -> int:
        return self._reserved.get(reader, 0)

    def release(self, reader: BodyReader, size: int) -> None:
        """Ends a reservation, or the wait for it."""
        user = self._users.get(reader, "")
        if reader in self._waiting.get(user, ()):
            self._end_wait(reader)
        self._add_bytes(self._reserved, reader, -min(size, self.reserved_by(reader)))
        if reader not in self._reserved:
            self._progress.pop(reader, None)
        self._admit_waiters()

    def keep(self, reader: BodyReader, size: int) -> None:
        """Counts a large command that waits to be executed. A negative size releases it."""
        self._add_bytes(self._awaiting_execution, reader, size)
        self._admit_waiters()

    def check(self) -> None:
        """Evicts the clients that delay others. It must be called once per second."""
        for reader in list(self._reserved):
            if any(self._delays(reader, user) for user in self._waiting):
                self._check_progress(reader)
        self._starved_checks.update(list(self._waiting))  # adds 1 for each waiting user
        for user, checks in list(self._starved_checks.items()):
            if checks >= STARVED_CHECKS and user in self._waiting:
                self._evict_largest(user)

    def _add_bytes(self, held: dict[BodyReader, int], reader: BodyReader, size: int) -> None:
        """Adds `size`, which may be negative, to the reader's bytes in `held` and to its user's."""
        user = self._users.setdefault(reader, reader.account)
        self._shares.add(user, size)
        total = held.pop(reader, 0) + size
        if total:
            held[reader] = total
        is_waiting = reader in self._waiting.get(user, ())
        if not (is_waiting or reader in self._reserved or reader in self._awaiting_execution):
            del self._users[reader]

    def _wanted_bytes(self, user: str) -> int:
        """Returns the size that the user's first waiting reader has requested."""
        return next(iter(self._waiting[user].values()))

    def _delays(self, holder: BodyReader, user: str) -> bool:
        """Returns whether the memory of `holder` keeps `user` waiting."""
        owner = self._users.get(holder)
        return owner is not None and self._shares.delays(owner, user, self._wanted_bytes(user))

    def _end_wait(self, reader: BodyReader) -> None:
        user = self._users[reader]
        queue = self._waiting.pop(user)
        del queue[reader]
        if queue:
            self._waiting[user] = queue  # This moves the user behind the other waiting users.
        else:
            del self._starved_checks[user]
        reader.resume(self)

    def _admit_waiters(self) -> None:
        while user := self._next_user_with_room():
            waiter, wanted = next(iter(self._waiting[user].items()))
            del self._starved_checks[user]
            self._end_wait(waiter)
            self._add_bytes(self._reserved, waiter, wanted)

    def _next_user_with_room(self) -> str:
        """Returns the first waiting user whose request fits, or an empty string."""
        return next(filter(self._has_room, self._waiting), "")

    def _has_room(self, user: str) -> bool:
        return self._shares.fits(user, self._wanted_bytes(user))

    def _evict_largest(self, user: str) -> None:
        """Aborts the readers that delay the user, largest first, until its request would fit."""
        held = Counter(self._reserved) + Counter(self._awaiting_execution)
        missing = self._shares.lacks(user, self._wanted_bytes(user))
        blockers = [reader for reader, _ in held.most_common() if self._delays(reader, user)]
        for reader in blockers:
            if missing <= 0:
                break
            missing -= held[reader]
            reader.abort("its messages have waited too long, and others need the memory")

    def _check_progress(self, reader: BodyReader) -> None:
        """Aborts a stalled reader. Time during which the node has paused it does not count."""
        received = reader.received_bytes
        received_before, stalled_checks = self._progress.get(reader, (received, 0))
        if received - received_before >= LARGE_BODY_BYTES or not reader.is_reading:
            received_before = received
            stalled_checks = 0
        self._progress[reader] = received_before, stalled_checks + 1
        if stalled_checks >= STALLED_CHECKS:
            reader.abort("it has stalled within a message, and others need the memory")
