"""Forwards batches to their leaders over one pipelined stream per node, opened on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.tasks import TaskGroup
from node.base.background.timing import RETRY_S
from node.base.rpc.methods import FORWARDED_PRODUCE
from node.base.rpc.peer_channel import NodeChannels
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire
from quorumq.channel import Channel
from quorumq.errors import QuorumqError
from quorumq.produce_link import OUTSTANDING_MAX, ProduceLink

Answered = Callable[[wire.ProduceResponse | QuorumqError], None]

# This applies to each node, and includes batches whose callers have already timed out.
UNANSWERED_BYTES_MAX = 32 << 20


class ForwardingLink:
    """Wraps the stream to one node. It is replaced when the stream breaks."""

    def __init__(self, channel: Channel, on_end: Callable[[], None]) -> None:
        self._channel = channel
        self._unanswered_bytes = 0
        self._link = ProduceLink(
            channel,
            FORWARDED_PRODUCE,
            attach_id=_attach_id,
            id_of=lambda response: response.produced.request_id,
            on_end=lambda _error: on_end(),
        )

    @property
    def is_full(self) -> bool:
        return (
            self._link.outstanding >= OUTSTANDING_MAX
            or self._unanswered_bytes >= UNANSWERED_BYTES_MAX
        )

    def send(
        self, request: wire.ProduceRequest, size: int, leader_term: int, answered: Answered
    ) -> None:
        """Sends a batch of `size` bytes, which the node accepts only if it leads in that term."""
        self._unanswered_bytes += size

        def done(result: wire.ProduceStreamResponse | QuorumqError) -> None:
            self._unanswered_bytes -= size
            answered(result if isinstance(result, QuorumqError) else result.produced)

        self._link.send(forward.ForwardedProduce(produce=request, leader_term=leader_term), done)

    async def close(self) -> None:
        await self._link.close()
        await self._channel.close()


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
        link = ForwardingLink(self._channels(node_id), lambda: self._ended(node_id))
        self._links[node_id] = link
        return link

    async def close(self) -> None:
        while self._links:
            _, link = self._links.popitem()
            await link.close()

    def _ended(self, node_id: int) -> None:
        link = self._links.pop(node_id, None)
        if link is not None:
            self._not_before[node_id] = asyncio.get_running_loop().time() + RETRY_S
            self._tasks.start(link.close(), name=f"close link to node {node_id}")


def _attach_id(request: forward.ForwardedProduce, request_id: int) -> forward.ForwardedProduce:
    request.produce.request_id = request_id
    return request
