"""Orders the ready messages of a queue in memory."""

from __future__ import annotations

import heapq
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class HeldMessage:
    """Represents one message of a queue in memory. It is also the receipt of its deliveries."""

    data: bytes  # a serialized Record
    place: int  # Lower ones are delivered first.
    body_bytes: int  # 0 unless the queue limits their sum
    expires_at: float  # in the loop's time
    deliveries: int = 0
    is_unsettled: bool = False


class ReadyMessages:
    """Keeps messages by priority and arrival, so that a requeued one returns to its place."""

    __slots__ = ("_arrivals", "_heap", "body_bytes")

    def __init__(self) -> None:
        self.body_bytes = 0
        self._heap: list[tuple[int, HeldMessage]] = []
        self._arrivals = 0

    def __len__(self) -> int:
        return len(self._heap)

    def next_place(self, priority: int) -> int:
        self._arrivals += 1
        return self._arrivals - (priority << 52)

    def head(self) -> HeldMessage | None:
        return self._heap[0][1] if self._heap else None

    def push(self, message: HeldMessage) -> None:
        self.body_bytes += message.body_bytes
        heapq.heappush(self._heap, (message.place, message))

    def pop(self) -> HeldMessage:
        _, message = heapq.heappop(self._heap)
        self.body_bytes -= message.body_bytes
        return message

    def clear(self) -> list[HeldMessage]:
        messages = [message for _, message in self._heap]
        self._heap, self.body_bytes = [], 0
        return messages
