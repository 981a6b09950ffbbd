"""Describes the exclusive queues of the cluster to operators, by asking their nodes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from cluster.api import Cluster, PeerError, peer_method
from node.metadata.model import namespace_of
from node.queues.transient.directory import TransientTarget
from node.queues.transient.memory_queue import InMemoryQueue
from node.queues.transient.service import TransientQueues
from node.rpc.fan_out import ask_all
from node.v1 import transient_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo

_DESCRIBE = peer_method(
    "transient.describe", pb.TransientDescribeRequest, pb.TransientDescribeResponse
)
_ANSWER_S = 1.0


class TransientInspector:
    def __init__(self, cluster: Cluster, queues: TransientQueues) -> None:
        self._cluster = cluster
        self._queues = queues
        cluster.calls.serve(_DESCRIBE, self._serve)

    async def describe(self, targets: Sequence[TransientTarget]) -> list[QueueInfo]:
        """Leaves out the settings and counts of a queue whose node does not answer soon."""
        infos = {
            target.token: QueueInfo(
                name=target.name,
                namespace=namespace_of(target.key),
                exclusive_node_id=target.node_id,
            )
            for target in targets
        }

        async def ask(node_id: int) -> None:
            tokens = [target.token for target in targets if target.node_id == node_id]
            with suppress(PeerError):
                for held in (await self._ask(node_id, tokens)).queues:
                    infos[held.token].MergeFrom(held.queue)

        await ask_all(sorted({target.node_id for target in targets}), ask)
        return [infos[target.token] for target in targets]

    async def _ask(self, node_id: int, tokens: list[bytes]) -> pb.TransientDescribeResponse:
        request = pb.TransientDescribeRequest(tokens=tokens)
        if node_id == self._cluster.node_id:
            return await self._serve(request)
        return await self._cluster.calls.ask(node_id, _DESCRIBE, request, timeout_s=_ANSWER_S)

    async def _serve(self, request: pb.TransientDescribeRequest) -> pb.TransientDescribeResponse:
        response = pb.TransientDescribeResponse()
        for token in request.tokens:
            if (queue := self._queues.held(token)) is not None:
                response.queues.add(token=token, queue=state_of(queue))
        return response


def state_of(queue: InMemoryQueue) -> QueueInfo:
    """Returns only the settings and the counts."""
    return QueueInfo(
        config=queue.config,
        ready_messages=queue.message_count,
        unacknowledged_messages=queue.unsettled_count,
        consumers=queue.consumer_count,
    )
