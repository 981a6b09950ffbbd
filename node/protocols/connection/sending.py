"""Bounds the output that the clients of all protocols have not read, by holding deliveries back.

Output cannot be withdrawn, and the size of the next delivery is not known in advance. Each
connection therefore states a `Risk`. As unread output grows, the riskiest connections stop
delivering first, which leaves room for the others. A client is closed if it reads nothing for
STALLED_S while others wait for its memory.
"""

from __future__ import annotations

import asyncio
import sys
from enum import IntEnum
from typing import NamedTuple, Protocol

from node.base.config.memory import memory_scale
from node.base.counters import NodeCounters
from node.protocols.connection.transit_bytes import TransitBytes, TransitHolder

# A user's connections wait at one, two or three times this much, depending on their `Risk`.
SENDING_BYTES_HIGH = 48 << 20
# Replies cannot be held back. Beyond this bound for all users, a connection is closed at once.
SENDING_BYTES_MAX = 256 << 20
LARGE_OUTPUT_BYTES = 256 << 10
STALLED_S = 30.0
_PROGRESS_BYTES = 16 << 10  # A client that reads less than this in STALLED_S has stalled.
_ARRIVAL_S = 0.25  # about how long a resumed consumer takes to get its next message
_SCALE_MIN = 0.25  # The bounds shrink with a small memory limit.


class Risk(IntEnum):
    """How likely a connection's next delivery is to occupy much memory for long.

    A value is the multiple of SENDING_BYTES_HIGH at which the connection waits.
    """

    BUSY = 1  # The client has been silent since a large message, and may be working on it.
    LARGE = 2  # Its messages are large, or it has had none yet.
    SMALL = 3


class Sender(TransitHolder, Protocol):
    """Describes the output of a connection to the budget."""

    @property
    def read_bytes(self) -> int:
        """Returns a count that rises as the client reads."""

    def retry(self) -> None:
        """Continues to deliver, if that is possible now."""


class _Limit(NamedTuple):
    """A bound on one user's bytes in a counter of unread output."""

    counter: TransitBytes
    user_bytes_max: int


class SendingBudget:
    """Counts the unread output of a node. Connections consult it only while it `is_tight`.

    Two limits apply to a user. All of its output is limited to the highest multiple, that of
    `Risk.SMALL`. Its large outputs alone are limited to the multiple of the asking connection's
    risk. A connection that meets either limit stays in `_waiting`, and is retried as output is
    read.
    """

    def __init__(self, counters: NodeCounters, memory_limit: int = 0) -> None:
        scale = max(memory_scale(memory_limit), _SCALE_MIN)
        self.counters = counters
        self.is_tight = False
        self._high_bytes = int(SENDING_BYTES_HIGH * scale)
        self._all_output = TransitBytes(int(SENDING_BYTES_MAX * scale))
        # This counts only senders with LARGE_OUTPUT_BYTES or more.
        self._large_output = TransitBytes(sys.maxsize)
        self._waiting: dict[Sender, Risk] = {}  # in order of arrival
        # For each sender with unread output, its `read_bytes` and the time at its last progress.
        self._progress: dict[Sender, tuple[int, float]] = {}
        self._message_bytes = 0  # the latest large output, which predicts the next
        # The predicted output of the connections that have resumed in the current _ARRIVAL_S.
        self._expected_bytes = 0
        self._expected_until = 0.0
        self._is_wake_due = False

    @property
    def total(self) -> int:
        return self._all_output.total

    def hold(self, sender: Sender, size: int) -> None:
        """Sets how many bytes wait for the client to read them."""
        loop = asyncio.get_running_loop()
        before = self._all_output.total
        if not size:
            self._progress.pop(sender, None)
        elif sender not in self._progress:
            self._progress[sender] = 0, loop.time()
        if size >= LARGE_OUTPUT_BYTES:
            self._message_bytes = size
        self._large_output.hold(sender, size if size >= LARGE_OUTPUT_BYTES else 0)
        self._all_output.hold(sender, size)  # This may evict the connection.
        self._update_tightness()
        if self._all_output.total < before and self._waiting and not self._is_wake_due:
            self._is_wake_due = True
            loop.call_soon(self._wake)

    def admits(self, sender: Sender, risk: Risk) -> bool:
        """Returns whether the connection may deliver. If not, `retry` is called when it may."""
        if self._reached_limit(sender.account, risk) is None:
            self.forget(sender)
            return True
        self._waiting[sender] = risk
        return False

    def may_resume(self, sender: Sender, risk: Risk) -> bool:
        """Lets a few waiting consumers of large messages resume at a time. Otherwise all would
        request a message, and most of those would be read only to be returned."""
        if risk is Risk.SMALL or sender not in self._waiting:
            return True
        self._waiting[sender] = risk
        if self._reached_limit(sender.account, risk) is not None:
            return False
        now = asyncio.get_running_loop().time()
        if now >= self._expected_until:
            self._expected_until = now + _ARRIVAL_S
            self._expected_bytes = 0
        if self._expected_bytes >= self._high_bytes:
            return False
        self._expected_bytes += self._message_bytes
        return True

    def forget(self, sender: Sender) -> None:
        self._waiting.pop(sender, None)

    def check(self) -> None:
        """Closes the stalled clients that others wait for. Call it about once per second."""
        self._update_tightness()
        if not self.is_tight:
            return
        stalled = self._find_stalled()
        # Only a waiter that has no unread output of its own justifies an eviction.
        waits = {
            (waiter.account, risk)
            for waiter, risk in self._waiting.items()
            if waiter not in self._progress
        }
        for sender in sorted(stalled, key=self._all_output.held_by, reverse=True):
            if any(self._delays(sender, user, risk) for user, risk in waits):
                sender.abort(
                    f"it has read nothing for {STALLED_S:.0f} s, and others need the memory"
                )

    def _find_stalled(self) -> list[Sender]:
        """Records which clients have read on, and returns those that have not for STALLED_S."""
        now = asyncio.get_running_loop().time()
        stalled = []
        for sender, (read_bytes, since) in self._progress.items():
            if sender.read_bytes - read_bytes >= _PROGRESS_BYTES:
                self._progress[sender] = sender.read_bytes, now
            elif now - since >= STALLED_S:
                stalled.append(sender)
        return stalled

    def _update_tightness(self) -> None:
        total = self.counters.unread_output_bytes_now = self._all_output.total
        self.is_tight = total >= self._high_bytes or self.counters.memory_alarm_now > 0

    def _reached_limit(self, user: str, risk: Risk) -> _Limit | None:
        """Returns the limit that keeps a connection of `user` waiting, if any."""
        for counter, multiple in ((self._all_output, Risk.SMALL), (self._large_output, risk)):
            bound = multiple * self._high_bytes
            if counter.total < bound:
                continue
            bytes_by_user = counter.shares.held
            # As in UserShares, all users together may hold 1.5 times the bound of one user.
            all_users_bytes = sum(min(user_bytes, bound) for user_bytes in bytes_by_user.values())
            if bytes_by_user.get(user, 0) >= bound or all_users_bytes >= bound + bound // 2:
                return _Limit(counter, bound)
        return None

    def _delays(self, holder: Sender, user: str, risk: Risk) -> bool:
        """Returns whether the output of `holder` keeps a connection of `user` waiting."""
        if (limit := self._reached_limit(user, risk)) is None:
            return False
        # Another user's output matters only if the waiter's own share is not exhausted.
        is_within_share = limit.counter.shares.held.get(user, 0) < limit.user_bytes_max
        return limit.counter.held_by(holder) > 0 and (holder.account == user or is_within_share)

    def _wake(self) -> None:
        """Retries waiters in order. None overtakes a waiter with the same user and risk."""
        self._is_wake_due = False
        blocked: set[tuple[str, Risk]] = set()
        for sender, risk in list(self._waiting.items()):
            user_and_risk = sender.account, risk
            if user_and_risk in blocked or self._reached_limit(*user_and_risk) is not None:
                blocked.add(user_and_risk)
            else:
                sender.retry()
                if sender in self._waiting:
                    blocked.add(user_and_risk)
