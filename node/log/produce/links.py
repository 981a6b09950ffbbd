"""Forwards batches to their leaders over one pipelined stream per node, opened on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import RETRY_S
from node.base.rpc.methods import FORWARDED_PRODUCE
from node.base.rpc.peer_channel import NodeChannels, PeerChannel
from node.base.rpc.produce_request import OutgoingProduce
from node.v1 import wire_pb2 as wire
from quorumq.channel import CallFailed
from quorumq.errors import ConnectionLost, QuorumqError, Unreachable

Answered = Callable[[wire.ProduceResponse | QuorumqError], None]

# These apply to each node, and include batches whose callers have already timed out.
UNANSWERED_BYTES_MAX = 32 << 20
UNANSWERED_REQUESTS_MAX = 1_024
_CONNECT_TIMEOUT_S = 2.0


class ForwardingLink:
    """The stream to one node. It is replaced when the stream breaks."""

    def __init__(self, channel: PeerChannel) -> None:
        self._channel = channel
        self._stream = channel.bidi_stream(FORWARDED_PRODUCE)
        self._last_id = 0
        self._unanswered: dict[int, tuple[int, Answered]] = {}  # with the size, by request id
        self._unanswered_bytes = 0

    @property
    def is_full(self) -> bool:
        return (
            len(self._unanswered) >= UNANSWERED_REQUESTS_MAX
            or self._unanswered_bytes >= UNANSWERED_BYTES_MAX
        )

    def send(self, request: OutgoingProduce, size: int, answered: Answered) -> None:
        """Sends a batch of `size` bytes. `answered` later receives the response, or Unreachable if
        the batch was certainly not sent, or else ConnectionLost."""
        self._last_id += 1
        self._unanswered[self._last_id] = size, answered
        self._unanswered_bytes += size
        request.produce.request_id = self._last_id
        self._stream.send(request)

    async def run(self) -> str:
        """Handles the responses, and returns why the stream has ended."""
        try:
            await self._channel.ready(_CONNECT_TIMEOUT_S)
            await self._stream.dispatch(self._answer)
        except CallFailed as failure:
            return failure.details
        return "it ended the stream"

    def _answer(self, response: wire.ProduceStreamResponse) -> None:
        produced = response.produced
        size, answered = self._unanswered.pop(produced.request_id)
        self._unanswered_bytes -= size
        answered(produced)

    def close(self, why: str) -> None:
        """Fails the unanswered batches in the order in which they were sent."""
        self._stream.cancel()
        text = f"the connection to {self._channel.endpoint} broke: {why}"
        unanswered, self._unanswered = self._unanswered, {}
        for request_id, (_, answered) in unanswered.items():
            was_sent = request_id <= self._stream.sent_requests
            answered(ConnectionLost(text) if was_sent else Unreachable(text))


class Links:
    def __init__(self, *, channels: NodeChannels, tasks: TaskGroup) -> None:
        self._channels = channels
        self._tasks = tasks
        self._links: dict[int, ForwardingLink] = {}
        self._not_before: dict[int, float] = {}

    def to(self, node_id: int) -> ForwardingLink | None:
        """Returns the link to a node, or None for a short time after its link has broken."""
        link = self._links.get(node_id)
        if link is not None:
            return link
        if asyncio.get_running_loop().time() < self._not_before.get(node_id, 0.0):
            return None
        link = ForwardingLink(self._channels(node_id))
        try:
            self._tasks.start(self._run(node_id, link), name=f"link to node {node_id}")
        except TaskGroupClosing:
            return None
        self._links[node_id] = link
        return link

    async def _run(self, node_id: int, link: ForwardingLink) -> None:
        why = "the link was closed"
        try:
            why = await link.run()
        finally:
            del self._links[node_id]
            self._not_before[node_id] = asyncio.get_running_loop().time() + RETRY_S
            link.close(why)
