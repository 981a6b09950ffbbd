"""Chooses which consumer of a queue on this node receives the next message."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from itertools import chain

from node.delivery.push.source import PushReceiver

# This keeps the cost of a delivery independent of the number of idle receivers.
_COUNTED_MAX = 64


class ReceiverRotation:
    """Serves the highest priority that has room, and round robin within a priority.

    A receiver that is found without room is skipped until its next `wake`, so that busy receivers
    cost nothing. With `is_single_active`, only the oldest receiver is served.
    """

    def __init__(self, *, is_single_active: bool = False) -> None:
        self.is_single_active = is_single_active
        self._members: dict[PushReceiver, None] = {}
        self._awake: dict[int, OrderedDict[PushReceiver, None]] = {}  # by descending priority

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[PushReceiver]:
        return iter(list(self._members))

    def __contains__(self, receiver: PushReceiver) -> bool:
        return receiver in self._members

    def follow_setting(self, *, is_single_active: bool) -> None:
        self.is_single_active = is_single_active

    def add(self, receiver: PushReceiver) -> None:
        """Adds a receiver, which is skipped until its first `wake`."""
        self._members[receiver] = None

    def remove(self, receiver: PushReceiver) -> None:
        self._members.pop(receiver, None)
        if (rank := self._awake.get(receiver.priority)) is not None:
            rank.pop(receiver, None)
            if not rank:
                del self._awake[receiver.priority]

    def wake(self, receiver: PushReceiver) -> None:
        if receiver not in self._members:
            return
        if (rank := self._awake.get(receiver.priority)) is None:
            rank = self._awake[receiver.priority] = OrderedDict()
            self._awake = dict(sorted(self._awake.items(), reverse=True))
        rank[receiver] = None

    def put_to_sleep(self) -> set[PushReceiver]:
        """Skips all receivers until their next `wake`, and returns those that were not skipped."""
        awake, self._awake = self._awake, {}
        return set(chain.from_iterable(awake.values()))

    def next(self) -> PushReceiver | None:
        """Returns the receiver whose turn it is, or None if none has room."""
        if self.is_single_active:
            return next((one for one in self._active() if one.room() > 0), None)
        for rank in self._awake.values():
            while rank:
                receiver = next(iter(rank))
                if receiver.room() > 0:
                    rank.move_to_end(receiver)
                    return receiver
                del rank[receiver]
        return None

    def is_standby(self, receiver: PushReceiver) -> bool:
        return self.is_single_active and next(iter(self._members), receiver) is not receiver

    def room(self, each_max: int, total_max: int) -> int:
        """Returns how many messages the receivers accept together, within these limits."""
        if self.is_single_active:
            return sum(min(one.room(), each_max, total_max) for one in self._active())
        total = 0
        counted = 0
        full = []
        for receiver in chain.from_iterable(self._awake.values()):
            if (room := receiver.room()) <= 0:
                full.append(receiver)
                continue
            total += min(room, each_max)
            counted += 1
            if total >= total_max or counted == _COUNTED_MAX:
                break
        for receiver in full:
            del self._awake[receiver.priority][receiver]
        return min(total, total_max)

    def _active(self) -> tuple[PushReceiver, ...]:
        """Returns the single active receiver, or nothing if it is not awake."""
        oldest = next(iter(self._members), None)
        if oldest is None or oldest not in self._awake.get(oldest.priority, ()):
            return ()
        return (oldest,)
