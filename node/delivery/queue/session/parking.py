"""Parks a few long polls of a node at their partition's leader, which serves them first.

The leader's side is in node/delivery/queue/leader/parked_pulls.py.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Container
from typing import Protocol

from node.v1 import consume_pb2 as pb

_PARKED_MAX = 2  # for each partition
# Polls that end sooner are passed over, which bounds the messages that thousands of polls cause.
_WAIT_S_MIN = 0.5
_MARGIN_S = 0.1  # The leader stops serving a poll this long before its end.


class ParkablePoll(Protocol):
    session_id: str
    request: pb.PullPartitionRequest
    parked_at: int | None  # the partition whose leader may know it, until `withdraw`

    def wake(self, partition: int, *, is_offered: bool = False) -> None: ...


class PollParking:
    """Parks the polls of one subscription that have waited longest. They also stay in the pool.

    `reporting` has the partitions whose leaders are linked, and `send` writes to such a link.
    """

    def __init__(self, reporting: Container[int], send: Callable[[pb.ParkPull], None]) -> None:
        self._reporting = reporting
        self._send = send
        # Both are by partition. The polls in line have the loop times at which they end.
        self._lines: defaultdict[int, OrderedDict[ParkablePoll, float]] = defaultdict(OrderedDict)
        self._parked: defaultdict[int, dict[ParkablePoll, None]] = defaultdict(dict)

    def add(self, poll: ParkablePoll, partition: int, until: float) -> None:
        self._lines[partition][poll] = until
        self._fill(partition)

    def remove(self, poll: ParkablePoll, partition: int) -> None:
        """Gives its place to the next poll. The leader keeps any leases for it until `withdraw`."""
        self._lines[partition].pop(poll, None)
        self._parked[partition].pop(poll, None)
        self._fill(partition)

    def withdraw(self, poll: ParkablePoll) -> bool:
        """Has uncollected leases released. Returns False if the leader cannot be told."""
        partition, poll.parked_at = poll.parked_at, None
        if partition is not None and partition in self._reporting:
            self._send(pb.ParkPull(partition=partition, withdrawn_session_id=poll.session_id))
        return partition is None or partition in self._reporting

    def served(self, partition: int, session_id: str) -> None:
        for poll in self._parked[partition]:
            if poll.session_id == session_id:
                poll.wake(partition, is_offered=True)

    def linked(self, partition: int) -> None:
        """Follows a new leader, which may have leases that its predecessor could not announce."""
        for poll in self._parked[partition]:
            poll.wake(partition, is_offered=True)
        self._fill(partition)

    def _fill(self, partition: int) -> None:
        line, parked = self._lines[partition], self._parked[partition]
        while line and len(parked) < _PARKED_MAX and partition in self._reporting:
            poll, until = line.popitem(last=False)
            if (wait_s := until - asyncio.get_running_loop().time()) >= _WAIT_S_MIN:
                parked[poll], poll.parked_at = None, partition
                wait_ms = int(1000 * (wait_s - _MARGIN_S))
                self._send(pb.ParkPull(partition=partition, pull=poll.request, wait_ms=wait_ms))
