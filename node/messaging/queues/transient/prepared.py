"""Keeps the messages of open transactions on the nodes of their transient queues."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from cluster.api import Cluster, PeerError, peer_method
from node.base.background.timing import retry
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.messaging.queues.transient.budget import MESSAGE_OVERHEAD_BYTES
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.intake import Reservation
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.messaging.queues.transient.spill import SpillStore
from node.v1 import transient_pb2 as pb

END = peer_method("transient.end", pb.TransientEndRequest, pb.TransientEndResponse)

PREPARED_BYTES_MAX = 256 << 20

# The node that serves a transaction has this long to report its outcome.
_REPORT_TIMEOUT_S = 1.0
_ATTEMPT_TIMEOUT_S = 2.0
_COPIES_PER_TURN = 500
_BYTES_PER_TURN = 4 << 20


@dataclass(slots=True)
class _PreparedTransaction:
    overdue_timer: asyncio.TimerHandle
    # (queue, record, reservation, charged bytes). Copies of one message share their record.
    copies: deque[tuple[InMemoryQueue, bytes, Reservation, int]] = field(default_factory=deque)
    queues: dict[InMemoryQueue, None] = field(default_factory=dict)


class PreparedCopies:
    """Holds messages until their transaction ends. A queue reserves room for each such *prepared*
    copy, so it cannot refuse the copy after the commit.

    A transaction is named by opaque bytes. `overdue` receives those whose outcome was not reported
    in time. Its reader must find out the outcome and call `end`.
    """

    def __init__(
        self, cluster: Cluster, spill: SpillStore, is_gone: Callable[[TransientTarget], bool]
    ) -> None:
        self.used_bytes = 0
        self.overdue = asyncio.Queue[bytes]()
        self._cluster = cluster
        self._spill = spill
        self._is_gone = is_gone
        self._open: dict[bytes, _PreparedTransaction] = {}
        self._transaction_counts: dict[InMemoryQueue, int] = {}  # open transactions, by queue
        cluster.calls.serve(END, self._serve_end)

    def __contains__(self, transaction: bytes) -> bool:
        return transaction in self._open

    def add(self, transaction: bytes, queue: InMemoryQueue, data: bytes) -> RequestRefused | None:
        """Keeps a serialized record for a queue of this node, or returns why it does not fit."""
        if (prepared := self._open.get(transaction)) is None:
            loop = asyncio.get_running_loop()
            timer = loop.call_later(_REPORT_TIMEOUT_S, self.overdue.put_nowait, transaction)
            prepared = self._open[transaction] = _PreparedTransaction(timer)
        size = MESSAGE_OVERHEAD_BYTES
        previous_data = None
        if prepared.copies:
            _, previous_data, _, _ = prepared.copies[-1]
        if data is not previous_data:  # A shared record is charged only for its first copy.
            size += len(data)
        if self.used_bytes + size > PREPARED_BYTES_MAX:
            text = f"the node of queue {queue.name} holds too many messages of open transactions"
            limit = "transient_prepared_bytes", PREPARED_BYTES_MAX
            return RequestRefused("QUOTA", text, limit=limit)
        counts = self._transaction_counts
        if queue not in prepared.queues:
            prepared.queues[queue] = None
            counts[queue] = counts.get(queue, 0) + 1
        reservation = queue.intake.reserve(data, is_alone=counts[queue] == 1)
        if isinstance(reservation, RequestRefused):
            return reservation
        prepared.copies.append((queue, data, reservation, size))
        self.used_bytes += size
        return None

    async def end(self, transaction: bytes, *, is_committed: bool) -> None:
        """Enqueues or discards this node's copies. Calls may overlap, and may be cancelled."""
        if (prepared := self._open.get(transaction)) is None:
            return
        turn_bytes = 0
        for number in count(1):
            if not prepared.copies:
                break
            queue, data, reservation, size = prepared.copies.popleft()
            self.used_bytes -= size
            queue.intake.unreserve(reservation)
            if is_committed and not queue.is_closed:
                queue.intake.put(data, is_committed=True)
            turn_bytes += len(data)
            if number % _COPIES_PER_TURN == 0 or turn_bytes >= _BYTES_PER_TURN:
                turn_bytes = 0
                await asyncio.sleep(0)
                await self._spill.caught_up()
        if self._open.get(transaction) is prepared:  # An overlapping call may have removed it.
            del self._open[transaction]
            prepared.overdue_timer.cancel()
            for queue in prepared.queues:
                others = self._transaction_counts.pop(queue) - 1
                if others:
                    self._transaction_counts[queue] = others

    async def report(
        self, transaction: bytes, targets: Iterable[TransientTarget], *, is_committed: bool
    ) -> None:
        """Ends the transaction on the nodes of these queues. One that is not reached asks later."""
        by_node: dict[int, list[TransientTarget]] = {}
        for target in targets:
            by_node.setdefault(target.node_id, []).append(target)
        request = pb.TransientEndRequest(transaction=transaction, is_committed=is_committed)
        await ask_all(list(by_node), lambda one: self._report(one, by_node[one], request))

    async def _report(
        self, node_id: int, targets: Collection[TransientTarget], request: pb.TransientEndRequest
    ) -> None:
        if node_id == self._cluster.node_id:
            await self._serve_end(request)
            return
        # The coordinator remembers a commit only until the client's next one, and a node that
        # asks after that discards its copies. The client therefore waits for this report.
        deadline = Deadline(HOLD_S if request.is_committed else 0)

        async def send() -> None:
            if not all(map(self._is_gone, targets)):
                await self._cluster.calls.ask(node_id, END, request, timeout_s=_ATTEMPT_TIMEOUT_S)

        with suppress(PeerError):
            await retry(send, deadline, on=PeerError)

    async def _serve_end(self, request: pb.TransientEndRequest) -> pb.TransientEndResponse:
        await self.end(request.transaction, is_committed=request.is_committed)
        return pb.TransientEndResponse()
