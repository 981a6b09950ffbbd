"""Orders the ready messages of a transient queue, whether they are in memory or spilled."""

from __future__ import annotations

import heapq
from dataclasses import dataclass

from node.queues.transient.spill import SpillPage


@dataclass(slots=True, eq=False)
class HeldMessage:
    """Represents one message of a transient queue. It is also the receipt of its deliveries."""

    data: bytes  # a serialized Record, unless the message is in a page
    place: int  # Lower ones are delivered first.
    body_bytes: int  # 0 unless the queue limits their sum
    expires_at: float  # in the loop's time
    page: SpillPage | None = None
    index: int = 0  # among the page's entries
    deliveries: int = 0
    is_unsettled: bool = False

    def content(self) -> bytes | None:
        """Returns the serialized record, or None if its page has to be loaded first."""
        if (page := self.page) is None:
            return self.data
        return None if page.entries is None else page.entries[self.index][0]


@dataclass(slots=True, eq=False)
class SpilledRun:
    """Stands for undelivered messages that have consecutive places and entries in one page, so
    that a spilled message takes no memory of its own."""

    page: SpillPage
    index: int
    place: int
    count: int = 0
    body_bytes: int = 0


class ReadyMessages:
    """Keeps messages by priority and arrival, so that a requeued one returns to its place."""

    __slots__ = ("_arrivals", "_count", "_heap", "_last_runs", "body_bytes")

    def __init__(self) -> None:
        self.body_bytes = self._count = 0
        self._heap: list[tuple[int, HeldMessage | SpilledRun]] = []
        self._arrivals: dict[int, int] = {}  # by priority
        self._last_runs: dict[int, SpilledRun] = {}  # by priority

    def __len__(self) -> int:
        return self._count

    def next_place(self, priority: int) -> int:
        arrivals = self._arrivals[priority] = self._arrivals.get(priority, 0) + 1
        return arrivals - (priority << 52)

    def head(self) -> HeldMessage | SpilledRun | None:
        """Returns a run only if its page has to be loaded first."""
        if not self._heap:
            return None
        head = self._heap[0][1]
        if isinstance(head, HeldMessage) or (entries := head.page.entries) is None:
            return head
        _, body_bytes, expires_at = entries[head.index]
        message = HeldMessage(b"", head.place, body_bytes, expires_at, head.page, head.index)
        self._heap[0] = message.place, message
        head.index += 1
        head.place += 1
        head.count -= 1
        head.body_bytes -= body_bytes
        if head.count:
            heapq.heappush(self._heap, (head.place, head))
        return message

    def push(self, message: HeldMessage) -> None:
        self._count += 1
        self.body_bytes += message.body_bytes
        heapq.heappush(self._heap, (message.place, message))

    def push_spilled(self, message: HeldMessage, page: SpillPage) -> None:
        """Adds a new message, which is the last entry of its page, without keeping the object."""
        run = self._last_runs.get(page.priority)
        if run is None or run.page is not page or not 0 < run.count == message.place - run.place:
            run = self._last_runs[page.priority] = SpilledRun(page, message.index, message.place)
            heapq.heappush(self._heap, (run.place, run))
        run.count += 1
        run.body_bytes += message.body_bytes
        self._count += 1
        self.body_bytes += message.body_bytes

    def pop(self) -> None:
        """Removes what `head` has returned."""
        _, head = heapq.heappop(self._heap)
        self._count -= 1 if isinstance(head, HeldMessage) else head.count
        self.body_bytes -= head.body_bytes

    def clear(self) -> list[HeldMessage | SpilledRun]:
        removed = [one for _, one in self._heap]
        self._heap, self._last_runs, self.body_bytes, self._count = [], {}, 0, 0
        return removed
