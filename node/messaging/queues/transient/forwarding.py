"""Carries messages to transient queues on other nodes: batched, in order, and at most once."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from cluster.api import Cluster, PeerError, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer
from node.base.background.timing import RETRY_S
from node.base.counters import NodeCounters
from node.base.rpc.call import HOLD_S
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.transient.budget import MESSAGE_OVERHEAD_BYTES
from node.messaging.queues.transient.directory import TransientTarget, new_token
from node.messaging.queues.transient.spill import SpillStore
from node.v1 import transient_pb2 as pb

FORWARD = peer_method("transient.forward", pb.TransientForwardRequest, pb.TransientForwardResponse)

LINK_BYTES_MAX = 32 << 20

_BATCH_BYTES = 512 << 10
_ATTEMPT_S = 1.0
_SENDERS_MAX = 1_000

# It gets None if the message is enqueued or its queue no longer exists.
Completion = Callable[[RequestRefused | None], None]
# It gets a queue's token, a serialized record, and the record's transaction if it has one.
Enqueue = Callable[[bytes, bytes, bytes], RequestRefused | None]


@dataclass(slots=True, eq=False)
class _ForwardedCopy:
    target: TransientTarget
    data: bytes
    transaction: bytes
    done: Completion | None  # None once it has been called
    give_up_at: float
    size: int


class TransientLink:
    """Sends to one node, with one request in flight. Copies of a message share its bytes.

    While the node does not answer, a copy waits until its queue is deleted or HOLD_S have passed.
    """

    def __init__(
        self,
        node_id: int,
        cluster: Cluster,
        is_gone: Callable[[TransientTarget], bool],
        counters: NodeCounters,
        tasks: TaskGroup,
    ) -> None:
        self.used_bytes = 0
        self._node_id = node_id
        self._calls = cluster.calls
        self._is_gone = is_gone
        self._counters = counters
        self._loop = asyncio.get_running_loop()
        self._token = new_token()
        self._sequence = 0
        self._waiting = Coalescer(tasks, f"transient link {node_id}", self._send_next, self._stop)
        self._stopped = RequestRefused("OUTCOME_UNKNOWN", "the node stopped")
        self._is_answered = True  # the latest attempt
        self._attempt_ended = asyncio.Event()

    @property
    def is_congested(self) -> bool:
        """Returns whether all senders should wait. A silent node must not hold up everybody."""
        return self._is_answered and self.used_bytes >= LINK_BYTES_MAX // 4

    async def room(self) -> None:
        while self.is_congested:
            self._attempt_ended.clear()
            await self._attempt_ended.wait()

    def submit(
        self, target: TransientTarget, data: bytes, done: Completion, transaction: bytes = b""
    ) -> None:
        try:
            waiting = self._waiting[self._node_id]
        except TaskGroupClosing:
            self._counters.transient_unforwarded_messages += 1
            return done(RequestRefused("NODE_DRAINING", "the node is stopping"))
        is_shared = bool(waiting) and data is waiting[-1].data
        size = MESSAGE_OVERHEAD_BYTES + (0 if is_shared else len(data))
        copy = _ForwardedCopy(target, data, transaction, done, self._loop.time() + HOLD_S, size)
        self.used_bytes += copy.size
        if self.used_bytes > LINK_BYTES_MAX:
            text = f"too many messages are on their way to node {self._node_id}"
            limit = "transient_link_bytes", LINK_BYTES_MAX
            return self._fail(copy, RequestRefused("QUOTA", text, limit=limit))
        return waiting.append(copy)

    async def _send_next(self, _node_id: int, waiting: deque[_ForwardedCopy]) -> None:
        batch, size = list[_ForwardedCopy](), 0
        while waiting and (size < _BATCH_BYTES or waiting[0].data is batch[-1].data):
            batch.append(waiting.popleft())
            size += batch[-1].size
        try:
            await self._send(batch, waiting)
        except asyncio.CancelledError:
            for copy in batch:
                self._stop(copy)
            self._end_attempt(is_answered=False)
            raise

    def _stop(self, copy: _ForwardedCopy) -> None:
        self._complete(copy, self._stopped)

    async def _send(self, batch: list[_ForwardedCopy], waiting: deque[_ForwardedCopy]) -> None:
        request = self._request(batch)
        while True:
            try:
                response = await self._calls.ask(
                    self._node_id, FORWARD, request, timeout_s=self._attempt_s(batch)
                )
            except PeerError as error:
                self._end_attempt(is_answered=False)
                await asyncio.sleep(RETRY_S)
                self._abandon((*batch, *waiting), error)
                remaining = [copy for copy in waiting if copy.done is not None]
                waiting.clear()
                waiting.extend(remaining)
                if all(copy.done is None for copy in batch):
                    return
            else:
                break
        self._end_attempt(is_answered=True)
        self._counters.transient_forwarded_messages += len(batch)
        refusals = dict(response.refusals)
        for position, copy in enumerate(batch):
            refusal = refusals.get(position)
            self._complete(copy, None if refusal is None else RequestRefused.from_error(refusal))

    def _end_attempt(self, *, is_answered: bool) -> None:
        self._is_answered = is_answered
        self._attempt_ended.set()

    def _attempt_s(self, batch: list[_ForwardedCopy]) -> float:
        """Grows with the wait so far, so that a slow node gets the time that it needs."""
        return max(_ATTEMPT_S, min(HOLD_S / 4, self._loop.time() + HOLD_S - batch[0].give_up_at))

    def _request(self, batch: list[_ForwardedCopy]) -> pb.TransientForwardRequest:
        self._sequence += 1
        request = pb.TransientForwardRequest(sender_token=self._token, sequence=self._sequence)
        previous = transaction = None
        for copy in batch:
            if copy.data is not previous or copy.transaction != transaction:
                previous, transaction = copy.data, copy.transaction
                tokens = request.messages.add(record=previous, transaction=transaction).tokens
            tokens.append(copy.target.token)
        return request

    def _abandon(self, copies: Iterable[_ForwardedCopy], error: PeerError) -> None:
        now = self._loop.time()
        unknown = RequestRefused("OUTCOME_UNKNOWN", f"the queue's node does not answer: {error}")
        is_gone: dict[bytes, bool] = {}
        for copy in copies:
            if copy.done is None:
                continue
            if (token := copy.target.token) not in is_gone:
                is_gone[token] = self._is_gone(copy.target)
            if is_gone[token]:
                self._complete(copy, None)
            elif copy.give_up_at <= now:
                self._fail(copy, unknown)

    def _fail(self, copy: _ForwardedCopy, why: RequestRefused) -> None:
        self._counters.transient_unforwarded_messages += 1
        self._complete(copy, why)

    def _complete(self, copy: _ForwardedCopy, outcome: RequestRefused | None) -> None:
        if (done := copy.done) is not None:
            copy.done = None
            self.used_bytes -= copy.size
            done(outcome)


class ForwardingReceiver:
    """Enqueues what other nodes forward. A repeated request gets its first answer again."""

    def __init__(self, enqueue: Enqueue, spill: SpillStore) -> None:
        self._enqueue = enqueue
        self._spill = spill
        self._latest: dict[bytes, tuple[int, pb.TransientForwardResponse]] = {}  # by sender

    async def serve(self, request: pb.TransientForwardRequest) -> pb.TransientForwardResponse:
        response = self._accept(request)
        if self._spill.is_behind:  # The sender's publishers pause until it has the answer.
            await self._spill.caught_up()
        return response

    def _accept(self, request: pb.TransientForwardRequest) -> pb.TransientForwardResponse:
        latest = self._latest.get(request.sender_token)
        # Nobody waits for the answer to an even older request, which would break the order.
        if latest is not None and request.sequence <= latest[0]:
            return latest[1]
        response, position = pb.TransientForwardResponse(), 0
        for message in request.messages:
            data, transaction = message.record, message.transaction
            for token in message.tokens:
                if (refused := self._enqueue(token, data, transaction)) is not None:
                    response.refusals[position].CopyFrom(refused.error)
                position += 1
        self._latest.pop(request.sender_token, None)
        self._latest[request.sender_token] = request.sequence, response
        if len(self._latest) > _SENDERS_MAX:
            del self._latest[next(iter(self._latest))]
        return response
