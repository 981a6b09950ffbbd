"""Carries messages that are only in memory to another node: batched, in order, and at most once.

Live messages and those of transient queues travel this way.

A subclass counts each new parcel with `_fits`, and appends it to `_waiting[node_id]`, which starts
`_send_next`. It builds the requests, and must call `_end` for every parcel in the end.
"""

from __future__ import annotations

import asyncio
import secrets
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from cluster.api import Cluster, PeerError, PeerMethod
from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.background.timing import RETRY_S

LINK_BYTES_MAX = 32 << 20

# A receiver that needs longer than this says so with this code, or it would be taken for silent.
WORKING_S = 0.5
WORKING = "WORKING"

_BATCH_BYTES = 512 << 10
_ATTEMPT_TIMEOUT_S = 1.0
_SENDERS_MAX = 1_000


@dataclass(slots=True, eq=False)
class Parcel:
    """One message on a link. It *ends* when it is answered or given up, which frees its room."""

    size: int
    queued_at: float
    is_ended: bool


class OrderedLink[P: Parcel, Q, R](ABC):
    """Sends to one node, with one numbered request in flight. It repeats the request until it is
    answered, or until the subclass has ended all its parcels."""

    def __init__(
        self,
        node_id: int,
        cluster: Cluster,
        tasks: TaskGroup,
        method: PeerMethod[Q, R],
        hold_s: float,
    ) -> None:
        self.used_bytes = 0  # of the parcels that have not ended
        self.is_answered = True  # whether the node has answered the latest attempt
        self._node_id = node_id
        self._calls = cluster.calls
        self._method = method
        self._hold_s = hold_s  # after which an unanswered parcel is overdue
        self._now = asyncio.get_running_loop().time
        self._token = secrets.token_bytes(12)  # identifies this sender to `LatestAnswers`
        self._sequence = 0
        self._waiting = Coalescer(tasks, f"{method.name} {node_id}", self._send_next, self._stopped)
        self._attempt_ended = asyncio.Event()

    @property
    def is_congested(self) -> bool:
        """Returns whether all senders should wait. A silent node must not hold up everybody."""
        return self.is_answered and self.used_bytes >= LINK_BYTES_MAX // 4

    async def room(self) -> None:
        while self.is_congested:
            self._attempt_ended.clear()
            await self._attempt_ended.wait()

    @abstractmethod
    def _request(self, batch: Sequence[P], token: bytes, sequence: int) -> Q: ...

    @abstractmethod
    def _answered(self, batch: Sequence[P], response: R) -> None:
        """Must end every parcel of the batch."""

    @abstractmethod
    def _unanswered(self, parcels: Sequence[P], error: PeerError) -> None:
        """Gets all parcels after a failed attempt, and ends those that shall wait no longer."""

    @abstractmethod
    def _stopped(self, parcel: P) -> None:
        """Ends a parcel because this node stops."""

    def _belongs_with(self, _parcel: P, _previous: P, /) -> bool:
        """Returns whether two consecutive parcels must be in one batch."""
        return False

    def _fits(self, parcel: P) -> bool:
        """Counts a new parcel. If it does not fit, the caller must end it."""
        self.used_bytes += parcel.size
        return self.used_bytes <= LINK_BYTES_MAX

    def _is_overdue(self, parcel: P) -> bool:
        return parcel.queued_at + self._hold_s <= self._now()

    def _end(self, parcel: P) -> bool:
        """Returns False if the parcel has ended before."""
        if parcel.is_ended:
            return False
        parcel.is_ended = True
        self.used_bytes -= parcel.size
        return True

    async def _send_next(self, _node_id: int, waiting: deque[P]) -> None:
        batch: list[P] = []
        size = 0
        while waiting and (size < _BATCH_BYTES or self._belongs_with(waiting[0], batch[-1])):
            batch.append(waiting.popleft())
            size += batch[-1].size
        try:
            await self._send(batch, waiting)
        except asyncio.CancelledError:
            for parcel in batch:
                self._stopped(parcel)
            self._end_attempt(is_answered=False)
            raise

    async def _send(self, batch: list[P], waiting: deque[P]) -> None:
        self._sequence += 1
        request = self._request(batch, self._token, self._sequence)
        patient_until = self._now() + self._hold_s  # One costly batch must not stop all senders.
        while True:
            # The timeout grows with the wait so far, so that a slow node gets the time it needs.
            timeout_s = max(
                _ATTEMPT_TIMEOUT_S, min(self._hold_s / 4, self._now() - batch[0].queued_at)
            )
            try:
                response = await self._calls.ask(
                    self._node_id, self._method, request, timeout_s=timeout_s
                )
            except PeerError as error:
                if error.code == WORKING and self._now() < patient_until:
                    self._end_attempt(is_answered=True)
                    continue
                self._end_attempt(is_answered=False)
                self._give_up_some(batch, waiting, error)
                if all(parcel.is_ended for parcel in batch):
                    return
                await asyncio.sleep(RETRY_S)
            else:
                self._end_attempt(is_answered=True)
                return self._answered(batch, response)

    def _give_up_some(self, batch: list[P], waiting: deque[P], error: PeerError) -> None:
        """Lets the subclass end parcels after a failure, and removes those from `waiting`."""
        self._unanswered([parcel for parcel in (*batch, *waiting) if not parcel.is_ended], error)
        remaining = [parcel for parcel in waiting if not parcel.is_ended]
        waiting.clear()
        waiting.extend(remaining)

    def _end_attempt(self, *, is_answered: bool) -> None:
        self.is_answered = is_answered
        self._attempt_ended.set()


class LatestAnswers[R]:
    """Lets the receiver of links give a repeated request its first answer again."""

    def __init__(self) -> None:
        self._latest: dict[bytes, tuple[int, R]] = {}  # (sequence, answer), by the sender's token

    def repeated(self, token: bytes, sequence: int) -> R | None:
        """Returns the latest answer for a repeated request, or None for a new one. An older request
        also counts as a repeat: applying it would break the order, and nobody awaits its answer."""
        latest = self._latest.get(token)
        if latest is None:
            return None
        latest_sequence, answer = latest
        return answer if sequence <= latest_sequence else None

    def remember(self, token: bytes, sequence: int, answer: R) -> None:
        self._latest.pop(token, None)  # This keeps the senders in the order of their latest use.
        self._latest[token] = sequence, answer
        if len(self._latest) > _SENDERS_MAX:
            least_recent = next(iter(self._latest))
            del self._latest[least_recent]
