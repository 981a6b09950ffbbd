"""Orders the waiting messages of a transient queue: delayed, ready in memory, or spilled.

A message's sort key is the number of its arrival among the messages of its priority, less the
priority in the high bits, so higher priorities come first.

A *spilled* message is stored in a *page* on disk (spill.py), which must be loaded to read it.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from node.delivery.push.source import Receipt
from node.messaging.queues.transient.spill import SpillPage

_STALE_MAX = 1_000  # The heap is rebuilt when stale entries outnumber valid ones by more.
_PRIORITY_SHIFT = 52

_RELEASES_PER_TURN = 500


@dataclass(slots=True, eq=False)
class HeldMessage(Receipt):
    """Represents one message of a transient queue. It is also the receipt of its deliveries."""

    data: bytes  # a serialized Record, unless the message is in a page
    sort_key: int  # Lower ones are delivered first.
    body_bytes: int
    expires_at: float  # in the loop's time
    page: SpillPage | None = None
    index: int = 0  # among the page's entries
    deliveries: int = 0
    is_unsettled: bool = False
    is_ready: bool = False
    is_postponed: bool = False  # until its next requeue

    def postpone(self) -> None:
        self.is_postponed = self.deliveries > 1

    def __lt__(self, other: object) -> bool:
        return False  # A heap can have a stale entry at the same sort key.

    def has(self, sort_key: int) -> bool:
        """Returns whether a heap entry that refers to this message is still valid."""
        return self.is_ready

    def content_at(self, sort_key: int) -> bytes | None:
        return self.content()

    def content(self) -> bytes | None:
        """Returns the serialized record, or None if its page has to be loaded first."""
        if (page := self.page) is None:
            return self.data
        return None if page.entries is None else page.entries[self.index][0]


@dataclass(slots=True, eq=False)
class SpilledRange:
    """Stands for undelivered messages that have consecutive sort keys and entries in one page, so
    that a spilled message takes no memory of its own."""

    page: SpillPage
    index: int  # of its first message among the page's entries
    sort_key: int  # of its first message
    count: int = 0
    body_bytes: int = 0

    def __lt__(self, other: object) -> bool:
        return False

    def has(self, sort_key: int) -> bool:
        return sort_key < self.sort_key + self.count

    def content_at(self, sort_key: int) -> bytes | None:
        entries = self.page.entries
        return None if entries is None else entries[self.index + sort_key - self.sort_key][0]


# Both kinds have `has` and `content_at`, which take the sort key of one message.
ReadyEntry = HeldMessage | SpilledRange


class ReadySpan(NamedTuple):
    """Describes a `HeldMessage` or a `SpilledRange` at one moment."""

    sort_key: int
    length: int
    data: bytes
    page: SpillPage | None
    first_index: int
    deliveries: int


class ReadyMessages:
    """Keeps messages by priority and arrival, so that a requeued one returns to its place.

    A message that is removed from the middle leaves a stale entry in the heap. `on_push` is called
    with a sort key and its entry when a message becomes ready or moves to another entry.
    """

    def __init__(self) -> None:
        self.body_bytes = 0
        self._count = 0  # of messages, including each one in a range
        self._stale = 0  # the calls of `remove` since the heap was last rebuilt
        self.on_push: Callable[[int, ReadyEntry], None] | None = None
        self._heap: list[tuple[int, ReadyEntry]] = []  # (sort key, entry)
        self._arrivals: dict[int, int] = {}  # the number of messages so far, by priority
        self._last_ranges: dict[int, SpilledRange] = {}  # the ranges that may grow, by priority
        # The `_arrivals` and the time of the latest `limit_expiry`.
        self._expiry_limit: tuple[dict[int, int], float] | None = None

    def __len__(self) -> int:
        return self._count

    @property
    def entry_count(self) -> int:
        return len(self._heap)

    def entries(self) -> list[tuple[int, ReadyEntry]]:
        """Returns a copy of the heap."""
        return self._heap.copy()

    def spans(self) -> list[ReadySpan]:
        """Returns the messages in their order, in a form that later deliveries do not change."""
        return [
            ReadySpan(entry.sort_key, 1, entry.data, entry.page, entry.index, entry.deliveries)
            if isinstance(entry, HeldMessage)
            else ReadySpan(entry.sort_key, entry.count, b"", entry.page, entry.index, 0)
            for entry in sorted(self._live(), key=lambda entry: entry.sort_key)
        ]

    def next_sort_key(self, priority: int) -> int:
        arrivals = self._arrivals.get(priority, 0) + 1
        self._arrivals[priority] = arrivals
        return arrivals - (priority << _PRIORITY_SHIFT)

    def limit_expiry(self, at: float) -> None:
        """Lets the present messages expire by this time at the latest, once they are the head."""
        self._expiry_limit = dict(self._arrivals), at

    def head(self) -> ReadyEntry | None:
        """Returns the first ready message, or its range if the page has to be loaded first."""
        head = self._head()
        if self._expiry_limit is not None and isinstance(head, HeldMessage):
            arrived, at = self._expiry_limit
            negated_priority, arrival = divmod(head.sort_key, 1 << _PRIORITY_SHIFT)
            if arrival <= arrived.get(-negated_priority, 0):
                head.expires_at = min(head.expires_at, at)
        return head

    def _head(self) -> ReadyEntry | None:
        """Skips stale entries, and splits the first message off a range whose page is loaded."""
        while self._heap:
            sort_key, head = self._heap[0]
            if head.has(sort_key):
                break
            heapq.heappop(self._heap)
        else:
            return None
        if isinstance(head, HeldMessage):
            return head
        entries = head.page.entries
        if entries is None:
            return head
        _, body_bytes, expires_at = entries[head.index]
        message = HeldMessage(b"", head.sort_key, body_bytes, expires_at, head.page, head.index)
        message.is_ready = True
        self._heap[0] = message.sort_key, message
        head.index += 1
        head.sort_key += 1
        head.count -= 1
        head.body_bytes -= body_bytes
        if head.count:
            heapq.heappush(self._heap, (head.sort_key, head))
        if self.on_push is not None:
            self.on_push(message.sort_key, message)
        return message

    def split(self, spilled: SpilledRange, sort_key: int) -> HeldMessage:
        """Gives one message of a loaded range its own entry, and those behind it another range."""
        assert spilled.page.entries is not None
        index = spilled.index + sort_key - spilled.sort_key
        end = spilled.index + spilled.count
        _, body_bytes, expires_at = spilled.page.entries[index]
        message = HeldMessage(
            b"", sort_key, body_bytes, expires_at, spilled.page, index, is_ready=True
        )
        rest = SpilledRange(spilled.page, index + 1, sort_key + 1, end - index - 1)
        if spilled.body_bytes:
            rest.body_bytes = sum(size for _, size, _ in spilled.page.entries[index + 1 : end])
        spilled.count = sort_key - spilled.sort_key
        spilled.body_bytes -= body_bytes + rest.body_bytes
        parts: list[ReadyEntry] = [message, rest] if rest.count else [message]
        for part in parts:
            heapq.heappush(self._heap, (part.sort_key, part))
            if self.on_push is not None:
                self.on_push(part.sort_key, part)
        return message

    def remove(self, message: HeldMessage) -> None:
        """Removes a ready message, wherever it is."""
        message.is_ready = False
        self._count -= 1
        self.body_bytes -= message.body_bytes
        self._stale += 1
        if 2 * self._stale > len(self._heap) + _STALE_MAX:
            self._heap = sorted((entry.sort_key, entry) for entry in self._live())
            self._stale = 0

    def push(self, message: HeldMessage) -> None:
        self._count += 1
        self.body_bytes += message.body_bytes
        message.is_ready = True
        heapq.heappush(self._heap, (message.sort_key, message))
        if self.on_push is not None:
            self.on_push(message.sort_key, message)

    def push_spilled(self, message: HeldMessage, page: SpillPage) -> None:
        """Adds a new message, which is the last entry of its page, without keeping the object."""
        spilled = self._last_ranges.get(page.priority)
        if (
            spilled is None
            or spilled.page is not page
            or spilled.count <= 0  # It is used up, and may have left the heap.
            or spilled.sort_key + spilled.count != message.sort_key
        ):
            spilled = self._last_ranges[page.priority] = SpilledRange(
                page, message.index, message.sort_key
            )
            heapq.heappush(self._heap, (spilled.sort_key, spilled))
        spilled.count += 1
        spilled.body_bytes += message.body_bytes
        self._count += 1
        self.body_bytes += message.body_bytes
        if self.on_push is not None:
            self.on_push(message.sort_key, spilled)

    def pop(self) -> None:
        """Removes what `head` has returned."""
        _, head = heapq.heappop(self._heap)
        if isinstance(head, HeldMessage):
            head.is_ready = False
            self._count -= 1
        else:
            self._count -= head.count
        self.body_bytes -= head.body_bytes

    def clear(self) -> list[ReadyEntry]:
        removed = self._live()
        for entry in removed:
            if isinstance(entry, HeldMessage):
                entry.is_ready = False
        self._heap = []
        self._last_ranges = {}
        self.body_bytes = 0
        self._count = 0
        return removed

    def _live(self) -> list[ReadyEntry]:
        """Returns each valid entry once. A requeued message can be in the heap twice."""
        return list(dict.fromkeys(entry for sort_key, entry in self._heap if entry.has(sort_key)))


class DelayedMessages:
    """Passes each serialized record to `release` after its delay, with one timer for all."""

    __slots__ = ("_arrivals", "_heap", "_release", "_timer")

    def __init__(self, release: Callable[[bytes, bool], None]) -> None:
        self._release = release
        # (due time, number of arrival, serialized record, is_committed)
        self._heap: list[tuple[float, int, bytes, bool]] = []
        self._arrivals = count()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, data: bytes, due_at: float, is_committed: bool) -> None:
        """`due_at` is in the loop's time. `release` also gets `is_committed`."""
        entry = due_at, next(self._arrivals), data, is_committed
        heapq.heappush(self._heap, entry)
        if self._heap[0] is entry:
            self._schedule()

    def clear(self) -> None:
        self._heap.clear()
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._heap:
            due_at = self._heap[0][0]
            self._timer = asyncio.get_running_loop().call_at(due_at, self._release_due, due_at)

    def _release_due(self, due_at: float) -> None:
        # A timer may run slightly before its time.
        now = max(asyncio.get_running_loop().time(), due_at)
        for _ in range(_RELEASES_PER_TURN):
            if not self._heap or self._heap[0][0] > now:
                break
            _, _, data, is_committed = heapq.heappop(self._heap)
            self._release(data, is_committed)
        self._schedule()
