"""Makes connections wait for the memory of large message bodies, instead of being evicted for it.

A body is charged as it arrives, so a slow client holds only what it has sent. Such bodies could
fill the memory before any is complete, and may therefore use only half of it. Beyond that, a
connection stops reading until the rest of its body can be *reserved*, which ensures its completion.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from node.base.shares import UserShares
from node.protocols.connection.transit_bytes import TransitHolder

LARGE_BODY_BYTES = 128 << 10  # Smaller bodies never wait.
BODIES_BYTES_MAX = 64 << 20  # for one user
PROGRESS_BYTES = 1 << 10  # Less input than this may be only heartbeats.
# While others wait for its memory, a client may make no progress within a body for so many seconds.
STALLED_CHECKS = 10
# This limit applies instead if it is the node that does not read or execute the client's messages.
BLOCKED_CHECKS = 60
_ASSUMED_GROWTH = 4  # A body of unknown size is taken to be this many times what has arrived.


class BodyReader(TransitHolder, Protocol):
    """Describes the input of a connection to the reservations."""

    received_bytes: int
    is_reading: bool
    expected_bytes: int  # the final size of its incomplete bodies
    is_size_known: bool  # Otherwise `expected_bytes` is only an upper bound.

    def pause(self, holder: object) -> None: ...

    def resume(self, holder: object) -> None: ...


@dataclass(slots=True, eq=False)
class _Holding:
    """Holds the bytes of one reader. At most one of `unreserved` and `reserved` is above 0."""

    reader: BodyReader
    user: str  # This stays the same if the client logs in anew.
    arrived: int = 0  # of incomplete bodies
    unreserved: int = 0  # the charged part of those; a waiting reader is one read ahead of it
    reserved: int = 0
    complete: int = 0  # of bodies that await execution
    charged: int = 0  # what all of these count toward the user's share
    received_at_progress: int = 0
    checks_since_progress: int = 0  # at which it has delayed others
    stalled_checks: int = 0  # the latest of those in a row at which it could have sent more


class BodyReservations:
    """Charges bodies to their users, and grants the reservations of each in order of arrival.

    Each body leaves headroom in proportion to its size. Large bodies therefore wait first, and
    smaller ones pass them.
    """

    def __init__(
        self, scale: float = 1.0, on_release: Callable[[int], None] = lambda _size: None
    ) -> None:
        """`scale` shrinks the memory. `on_release` gets the size of each body that has ended."""
        bytes_max = int(BODIES_BYTES_MAX * scale)
        self._all = UserShares(bytes_max)
        self._unreserved = UserShares(bytes_max // 2)
        # A single body can exceed a shrunken budget, and must still let smaller ones pass.
        self._reader_bytes_max = bytes_max // 2 if scale < 1 else sys.maxsize
        self._on_release = on_release
        self._holdings: dict[BodyReader, _Holding] = {}
        self._waiting: dict[str, dict[_Holding, None]] = {}  # by user, in order of arrival

    def charge(self, reader: BodyReader, arrived: int) -> None:
        """Sets how much of a reader's incomplete bodies has arrived. It may pause the reader."""
        holding = self._holding_of(reader)
        holding.arrived = arrived
        queue = self._waiting.get(holding.user, ())
        if holding.reserved:
            # A further body must not wait, because its frames may precede the rest of the first.
            self._set_charge(holding, reserved=reader.expected_bytes)
        elif holding not in queue and not self._admit(holding, may_reserve=not queue):
            self._waiting.setdefault(holding.user, {})[holding] = None
            reader.pause(self)

    def release(self, reader: BodyReader) -> None:
        """Notes that a reader has no incomplete body left."""
        if (holding := self._holdings.get(reader)) is not None:
            if holding in self._waiting.get(holding.user, ()):
                self._end_wait(holding)
            self._on_release(holding.arrived)
            holding.arrived = 0
            self._set_charge(holding)
            self._freed(holding)

    def keep(self, reader: BodyReader, size: int) -> None:
        """Counts a large command that waits to be executed. A negative size releases it."""
        holding = self._holding_of(reader)
        holding.complete += size
        self._count(holding)
        if size < 0:
            self._freed(holding)

    def _holding_of(self, reader: BodyReader) -> _Holding:
        if (holding := self._holdings.get(reader)) is None:
            holding = self._holdings[reader] = _Holding(reader, reader.account)
        return holding

    def _set_charge(self, holding: _Holding, *, unreserved: int = 0, reserved: int = 0) -> None:
        self._unreserved.add(holding.user, unreserved - holding.unreserved)
        holding.unreserved = unreserved
        holding.reserved = reserved
        self._count(holding)

    def _count(self, holding: _Holding) -> None:
        charged = holding.unreserved + holding.reserved + holding.complete
        charged = min(charged, self._reader_bytes_max)
        self._all.add(holding.user, charged - holding.charged)
        holding.charged = charged

    # --- admission

    def _admit(self, holding: _Holding, *, may_reserve: bool) -> bool:
        """Charges what has arrived, or else the whole body. Returns False if neither fits."""
        user = holding.user
        needed = holding.arrived - holding.unreserved + self._headroom(holding)
        if self._unreserved.fits(user, needed) and self._all.fits(user, needed):
            self._set_charge(holding, unreserved=holding.arrived)
        elif may_reserve and self._all.fits(user, self._needed_to_reserve(holding)):
            self._set_charge(holding, reserved=holding.reader.expected_bytes)
        else:
            return False
        return True

    def _headroom(self, holding: _Holding) -> int:
        reader = holding.reader
        size = reader.expected_bytes if reader.is_size_known else _ASSUMED_GROWTH * holding.arrived
        return min(size, self._all.user_max // 8)

    def _needed_to_reserve(self, holding: _Holding) -> int:
        """Returns at most what unreserved bodies leave free, so that no body waits for ever."""
        rest = holding.reader.expected_bytes - holding.unreserved
        return min(rest + self._headroom(holding), self._all.user_max - self._unreserved.user_max)

    def _freed(self, holding: _Holding) -> None:
        """Forgets a reader that holds nothing, and resumes those that now have room."""
        if not (holding.complete or holding.reader.expected_bytes):
            del self._holdings[holding.reader]
        self._admit_waiters()

    def _admit_waiters(self) -> None:
        for queue in list(self._waiting.values()):
            is_first = True
            for waiter in list(queue):
                if self._admit(waiter, may_reserve=is_first):
                    self._end_wait(waiter)
                else:
                    is_first = False

    def _end_wait(self, holding: _Holding) -> None:
        queue = self._waiting.pop(holding.user)
        del queue[holding]
        if queue:
            self._waiting[holding.user] = queue  # This moves the user behind the others.
        holding.reader.resume(self)

    # --- eviction

    def check(self) -> None:
        """Evicts the clients that delay others without progress. Call it once per second."""
        self._admit_waiters()  # A reader of interleaved bodies frees memory without a `release`.
        needs = {
            user: self._needed_to_reserve(next(iter(queue)))
            for user, queue in self._waiting.items()
        }
        for holding in list(self._holdings.values()):
            if any(self._delays(holding, user, needed) for user, needed in needs.items()):
                self._check_progress(holding)
        for user, needed in needs.items():
            self._evict_blocked(user, needed)

    def _delays(self, holding: _Holding, user: str, needed: int) -> bool:
        """Returns whether a reader keeps `user` waiting, other than by waiting itself."""
        if not holding.complete and holding in self._waiting.get(holding.user, ()):
            return False
        return self._all.delays(holding.user, user, needed)

    def _check_progress(self, holding: _Holding) -> None:
        reader = holding.reader
        if reader.received_bytes - holding.received_at_progress >= PROGRESS_BYTES:
            holding.received_at_progress = reader.received_bytes
            holding.checks_since_progress = 0
            holding.stalled_checks = 0
            return
        holding.checks_since_progress += 1
        could_send = reader.is_reading and reader.expected_bytes
        holding.stalled_checks = holding.stalled_checks + 1 if could_send else 0
        if holding.stalled_checks >= STALLED_CHECKS:
            reader.abort("it has stalled within a message, and others need the memory")

    def _evict_blocked(self, user: str, needed: int) -> None:
        """Aborts long-blocked readers, largest first, until the user's reservation would fit."""
        missing = self._all.lacks(user, needed)
        blocked = [
            holding
            for holding in self._holdings.values()
            if holding.checks_since_progress >= BLOCKED_CHECKS
            and self._delays(holding, user, needed)
        ]
        for holding in sorted(blocked, key=lambda holding: -holding.charged):
            if missing <= 0:
                break
            missing -= holding.charged
            holding.reader.abort("its messages have waited too long, and others need the memory")
