"""Limits how many batches of wide fan-outs a node has in flight.

A batch costs its leader and its followers far more than the node that sends it. Hundreds at once
would queue up on all of them, ahead of everybody else's requests.

A fan-out is *wide* if an exchange copies its messages to many queues; see `is_wide`.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

# The window's capacity, as a sum of weights. A small batch weighs 1.
WINDOW_BATCHES = 8
# Each multiple of this size adds 1 to the weight, since it takes about as long as a Raft round.
_BATCH_BYTES = 256 << 10
# A batch leaves the window after this time, so that a slow queue does not hold up the others.
_HELD_S = 1.0
# One request with a few copies may go to every shared group at once, so that they share flushes.
_REQUEST_WEIGHT = 0.25
_COPY_BYTES = 8 << 10  # Storing a copy takes about as long as this many bytes.
_NARROW_QUEUES_MAX = 16
_NARROW_BYTES_MAX = 2 << 20


def is_wide(queues: int, extra_bytes: int) -> bool:
    """Returns whether a fan-out has to pass the window. `extra_bytes` is the size of all copies
    except the first of each message."""
    return queues > _NARROW_QUEUES_MAX or (queues > 1 and extra_bytes > _NARROW_BYTES_MAX)


class WindowTicket:
    """A batch's ticket for the window. `admitted` is done when the batch may be sent."""

    __slots__ = ("admitted", "group_id", "least_weight", "size_of", "timer", "weight")

    def __init__(self, group_id: int, size_of: Callable[[], int], least_weight: float) -> None:
        self.group_id = group_id
        self.admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.size_of = size_of
        self.least_weight = least_weight
        self.weight = 0.0
        self.timer: asyncio.TimerHandle | None = None

    def skip_queue(self) -> None:
        """Admits a waiting batch at once. It then takes no room."""
        if not self.admitted.done():
            self.admitted.set_result(None)


class FanOutWindow:
    """Admits the batches of each fan-out in order, and the fan-outs in turn.

    A batch for a group without a leader causes no work yet, so it takes no room.
    """

    def __init__(self, has_leader: Callable[[int], bool]) -> None:
        self._has_leader = has_leader
        self._used = 0.0
        self._waiting: OrderedDict[Hashable, OrderedDict[WindowTicket, None]] = OrderedDict()

    def enter(
        self, fan_out: Hashable, group_id: int, size_of: Callable[[], int], least_weight: float = 1
    ) -> WindowTicket:
        """Queues a batch for admission. `size_of` returns its bytes, which may grow meanwhile.

        The caller must `leave`, whether or not it has waited for its admission.
        """
        ticket = WindowTicket(group_id, size_of, least_weight)
        self._waiting.setdefault(fan_out, OrderedDict())[ticket] = None
        self._admit()
        return ticket

    def passing(
        self, fan_out: Hashable, group_id: int, size: int
    ) -> AbstractAsyncContextManager[None]:
        """Waits for the admission of a batch, which is sent within the block."""
        return self._holding(fan_out, group_id, lambda: size, 1)

    def passing_copies(
        self, fan_out: Hashable, host_id: int, load: Callable[[], tuple[int, int]]
    ) -> AbstractAsyncContextManager[None]:
        """Waits for the admission of a request to a shared group, unless `fan_out` is None. `load`
        returns the number of the request's copies and their bytes."""

        def size_of() -> int:
            copies, size = load()
            return size + copies * _COPY_BYTES

        if fan_out is None:
            return nullcontext()
        return self._holding(fan_out, host_id, size_of, _REQUEST_WEIGHT)

    @asynccontextmanager
    async def _holding(
        self, fan_out: Hashable, group_id: int, size_of: Callable[[], int], least_weight: float
    ) -> AsyncIterator[None]:
        ticket = self.enter(fan_out, group_id, size_of, least_weight)
        try:
            await ticket.admitted
            yield
        finally:
            self.leave(ticket)

    def leave(self, ticket: WindowTicket) -> None:
        ticket.admitted.cancel()
        if ticket.timer is not None:
            ticket.timer.cancel()
        self._used -= ticket.weight
        ticket.weight = 0
        ticket.timer = None
        self._admit()

    def _admit(self) -> None:
        while self._waiting and self._used < WINDOW_BATCHES:
            fan_out, tickets = self._waiting.popitem(last=False)
            ticket, _ = tickets.popitem(last=False)
            if tickets:
                self._waiting[fan_out] = tickets
            if ticket.admitted.done():
                continue
            if self._has_leader(ticket.group_id):
                ticket.weight = ticket.least_weight + ticket.size_of() // _BATCH_BYTES
                self._used += ticket.weight
                ticket.timer = asyncio.get_running_loop().call_later(_HELD_S, self.leave, ticket)
            ticket.admitted.set_result(None)
