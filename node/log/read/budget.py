"""Bounds the memory that all Reads of a node hold until their clients receive it.

A reader that finds the budget full waits for its turn and holds nothing meanwhile, so readers
cannot deadlock. But a client may leave a response unread for ever, and gRPC cannot withdraw one.
While others wait, a reader whose client has received nothing for STALLED_S is therefore dropped.

Each reader has a `BudgetShare`. It calls `request_room` before it reads, `hold` for what it has
read, and `release` when the client has received that. A share that is refused goes through:

    waiting ──there is room: `wake`──► admitted for its turn ──`hold` or `leave`──► idle

The readers of a restricted user must first pass a smaller budget of that user, with the same rules.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from weakref import WeakValueDictionary

from node.base.shares import user_part

logger = logging.getLogger(__name__)

STALLED_S = 10.0
_CHECK_S = 1.0


class ReadBudget:
    """Admits readers one at a time when full. One turn of one reader may exceed `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        # Bytes by which users exceed their own budgets. They do not delay other users.
        self.excess_bytes = 0
        self._of_users = WeakValueDictionary[str, ReadBudget]()
        self.holding: dict[BudgetShare, None] = {}  # the shares that hold any bytes
        # Readers whose clients have received nothing yet alternate with the others. Otherwise many
        # clients that never read would delay all readers for minutes.
        # The key is `BudgetShare.has_received`.
        self._waiting: dict[bool, dict[BudgetShare, None]] = {False: {}, True: {}}
        self._last_served = False  # the key in `_waiting` that had the last turn
        self._admitted: BudgetShare | None = None  # the share whose turn it is
        self._admitted_before: BudgetShare | None = None  # the admitted share at the last check
        self._timer: asyncio.TimerHandle | None = None

    def of_user(self, user: str) -> ReadBudget:
        return self._of_users.setdefault(user, ReadBudget(user_part(self.bytes_max)))

    def try_admit(self, share: BudgetShare) -> bool:
        """Returns whether it is the share's turn, and otherwise queues it."""
        if share is self._admitted:
            return True
        is_waited_for = self._admitted is not None or any(self._waiting.values())
        if self.bytes - self.excess_bytes < self.bytes_max and not is_waited_for:
            return True
        self._waiting[share.has_received].setdefault(share)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_S, self._check_stalls)
        return False

    def leave(self, share: BudgetShare) -> None:
        """Removes the share from the queue, or ends its turn."""
        for waiting in self._waiting.values():
            waiting.pop(share, None)
        if share is self._admitted:
            self._admitted = None
        self.admit_next()

    def admit_next(self) -> None:
        if self._admitted is not None or self.bytes - self.excess_bytes >= self.bytes_max:
            return
        for has_received in (not self._last_served, self._last_served):
            if waiting := self._waiting[has_received]:
                share = next(iter(waiting))
                self._admitted = share
                del waiting[share]
                self._last_served = has_received
                share.wake()
                return

    def _check_stalls(self) -> None:
        """Revokes an unused turn and drops stalled readers. Runs while any reader waits."""
        self._timer = None
        if self._admitted is not None and self._admitted is self._admitted_before:
            self.leave(self._admitted)  # Its client is not even receiving heartbeats.
        self._admitted_before = self._admitted
        if any(self._waiting.values()):
            loop = asyncio.get_running_loop()
            for share in list(self.holding):
                if loop.time() - share.reader.progress_at >= STALLED_S:
                    share.reader.drop()
            self._timer = loop.call_later(_CHECK_S, self._check_stalls)


class BudgetShare:
    """Counts the bytes of one reader.

    `wake` is called when its turn has come, and `drop` at most once, when it must end because it is
    stalled. A reader's buffers have shares of their own (see `part`). Their `reader` is the main
    share, which tracks the client's progress for all of them.
    """

    def __init__(
        self,
        budget: ReadBudget,
        *,
        wake: Callable[[], object],
        drop: Callable[[], object] | None = None,
        reader: BudgetShare | None = None,
        user: str = "",
    ) -> None:
        self.wake = wake
        self.reader = reader or self
        self.bytes = 0
        self.progress_at = 0.0  # when the client last received data, or data became available
        self.has_received = False
        self._budget = budget
        self._user = user
        self._user_budget = budget.of_user(user) if user else None
        self._drop: Callable[[], object] | None = drop
        self._loop = asyncio.get_running_loop()

    def part(self, wake: Callable[[], object]) -> BudgetShare:
        """Returns a share for data that the reader buffers before sending it."""
        return BudgetShare(self._budget, wake=wake, reader=self, user=self._user)

    def request_room(self) -> bool:
        """Returns whether it may hold more. If not, it waits for `wake` until it calls `leave`."""
        if self._user_budget is not None and not self._user_budget.try_admit(self):
            self._budget.leave(self)
            return False
        return self._budget.try_admit(self)

    def leave(self) -> None:
        """Gives up its turn, or its place in the queue."""
        if self._user_budget is not None:
            self._user_budget.leave(self)
        self._budget.leave(self)

    def hold(self, size: int) -> None:
        """Adds bytes, which ends its turn."""
        if not self.bytes:
            self.reader.note_progress()
        self.bytes += size
        self._budget.bytes += size
        if self.bytes:
            self._budget.holding[self] = None
        if self._user_budget is not None:
            self._charge(self._user_budget, size)
            self._user_budget.leave(self)
        self._budget.leave(self)

    def note_progress(self) -> None:
        self.progress_at = self._loop.time()

    def release(self, size: int | None = None) -> None:
        """Subtracts bytes that the client has received, by default all of them."""
        size = self.bytes if size is None else size
        self.bytes -= size
        self._budget.bytes -= size
        assert self.bytes >= 0, f"{size} bytes given back, {self.bytes} are left"
        self.reader.note_progress()
        if size > 0:
            self.has_received = True
        if not self.bytes:
            self._budget.holding.pop(self, None)
        if self._user_budget is not None:
            self._charge(self._user_budget, -size)
            self._user_budget.admit_next()
        self._budget.admit_next()

    def _charge(self, user_budget: ReadBudget, size: int) -> None:
        """Adds `size`, which may be negative, to the user's bytes and updates the node's excess."""
        excess_before = max(0, user_budget.bytes - user_budget.bytes_max)
        excess_after = max(0, user_budget.bytes + size - user_budget.bytes_max)
        self._budget.excess_bytes += excess_after - excess_before
        user_budget.bytes += size
        if self.bytes:
            user_budget.holding[self] = None
        else:
            user_budget.holding.pop(self, None)

    def close(self) -> None:
        self._drop = None  # It refers to the call, and would keep it alive in a cycle.
        self.release()
        self.leave()

    def drop(self) -> None:
        drop, self._drop = self._drop, None
        if drop is not None:
            logger.info(
                "a Read is ended: its client took nothing for %g s, and others wait for the memory"
                " that it holds. If clients are that slow, raise read_inflight_bytes_max",
                STALLED_S,
            )
            drop()
