"""Carries messages to transient queues, which exist only in the memory of other nodes.

`OrderedLink` does the batching and the retries. A message has one *copy* for each of its queues.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from cluster.api import Cluster, PeerError, peer_method
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.counters import NodeCounters
from node.base.rpc.call import HOLD_S
from node.base.rpc.errors import RequestRefused
from node.messaging.live.link import LINK_BYTES_MAX, LatestAnswers, OrderedLink, Parcel
from node.messaging.queues.transient.budget import MESSAGE_OVERHEAD_BYTES
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.spill import SpillStore
from node.v1 import transient_pb2 as pb

FORWARD = peer_method("transient.forward", pb.TransientForwardRequest, pb.TransientForwardResponse)

# It gets None if the message is enqueued or its queue no longer exists.
Completion = Callable[[RequestRefused | None], None]
# It gets a queue's token, a serialized record, and the record's transaction if it has one.
Enqueue = Callable[[bytes, bytes, bytes], RequestRefused | None]


@dataclass(slots=True, eq=False)
class _Copy(Parcel):
    target: TransientTarget
    data: bytes
    transaction: bytes
    done: Completion


class TransientLink(OrderedLink[_Copy, pb.TransientForwardRequest, pb.TransientForwardResponse]):
    """Sends to one node. Copies of a message share its bytes.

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
        super().__init__(node_id, cluster, tasks, FORWARD, HOLD_S)
        self._is_gone = is_gone
        self._counters = counters
        self._node_stopped = RequestRefused("OUTCOME_UNKNOWN", "the node stopped")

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
        copy = _Copy(size, self._now(), False, target, data, transaction, done)
        if not self._fits(copy):
            text = f"too many messages are on their way to node {self._node_id}"
            limit = "transient_link_bytes", LINK_BYTES_MAX
            return self._fail(copy, RequestRefused("QUOTA", text, limit=limit))
        return waiting.append(copy)

    def _belongs_with(self, parcel: _Copy, previous: _Copy, /) -> bool:
        return parcel.data is previous.data

    def _request(
        self, batch: Sequence[_Copy], token: bytes, sequence: int
    ) -> pb.TransientForwardRequest:
        request = pb.TransientForwardRequest(sender_token=token, sequence=sequence)
        previous = None
        transaction = None
        for copy in batch:
            if copy.data is not previous or copy.transaction != transaction:
                previous = copy.data
                transaction = copy.transaction
                message = request.messages.add(record=copy.data, transaction=transaction)
                tokens = message.tokens
            tokens.append(copy.target.token)
        return request

    def _answered(self, batch: Sequence[_Copy], response: pb.TransientForwardResponse) -> None:
        self._counters.transient_forwarded_messages += len(batch)
        refusals = dict(response.refusals)
        for position, copy in enumerate(batch):
            refusal = refusals.get(position)
            self._complete(copy, None if refusal is None else RequestRefused.from_error(refusal))

    def _unanswered(self, parcels: Sequence[_Copy], error: PeerError) -> None:
        unknown = RequestRefused("OUTCOME_UNKNOWN", f"the queue's node does not answer: {error}")
        is_gone: dict[bytes, bool] = {}
        for copy in parcels:
            token = copy.target.token
            if token not in is_gone:
                is_gone[token] = self._is_gone(copy.target)
            if is_gone[token]:
                self._complete(copy, None)
            elif self._is_overdue(copy):
                self._fail(copy, unknown)

    def _stopped(self, parcel: _Copy) -> None:
        self._complete(parcel, self._node_stopped)

    def _fail(self, copy: _Copy, why: RequestRefused) -> None:
        self._counters.transient_unforwarded_messages += 1
        self._complete(copy, why)

    def _complete(self, copy: _Copy, outcome: RequestRefused | None) -> None:
        if self._end(copy):
            copy.done(outcome)


class ForwardingReceiver:
    """Enqueues what other nodes forward. A repeated request gets its first answer again."""

    def __init__(self, enqueue: Enqueue, spill: SpillStore) -> None:
        self._enqueue = enqueue
        self._spill = spill
        self._answers = LatestAnswers[pb.TransientForwardResponse]()

    async def serve(self, request: pb.TransientForwardRequest) -> pb.TransientForwardResponse:
        response = self._accept(request)
        if self._spill.is_behind:  # The sender's publishers pause until it has the answer.
            await self._spill.caught_up()
        return response

    def _accept(self, request: pb.TransientForwardRequest) -> pb.TransientForwardResponse:
        if (
            earlier_answer := self._answers.repeated(request.sender_token, request.sequence)
        ) is not None:
            return earlier_answer
        response = pb.TransientForwardResponse()
        position = 0
        for message in request.messages:
            data = message.record
            transaction = message.transaction
            for token in message.tokens:
                if (refused := self._enqueue(token, data, transaction)) is not None:
                    response.refusals[position].CopyFrom(refused.error)
                position += 1
        self._answers.remember(request.sender_token, request.sequence, response)
        return response
