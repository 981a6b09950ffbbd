"""Describes, purges and deletes the exclusive queues of the cluster, by asking their nodes."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.api import Cluster, peer_method
from node.base.accounts import account_message
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import paced
from node.messaging.queues.handle import Emptiness, deletion_refusal
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.messaging.queues.transient.service import TransientQueues
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.queues import exclusive_values
from node.store.metadata.topics.model import namespace_of
from node.v1 import transient_pb2 as pb
from quorumq.v1.queues_pb2 import DeleteQueueRequest, QueueInfo

_DESCRIBE = peer_method(
    "transient.describe", pb.TransientDescribeRequest, pb.TransientDescribeResponse
)
_DISCARD = peer_method("transient.discard", pb.TransientDiscardRequest, pb.TransientDiscardResponse)
_ANSWER_TIMEOUT_S = 1.0


class TransientInspector:
    """Sends these requests, and serves them for the queues of this node."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, queues: TransientQueues) -> None:
        self._cluster = cluster
        self._router = router
        self._queues = queues
        cluster.calls.serve(_DESCRIBE, self._serve_describe)
        cluster.calls.serve(_DISCARD, self._serve_discard)

    async def describe(
        self, targets: Sequence[TransientTarget], deadline: Deadline | None = None
    ) -> list[QueueInfo]:
        """Describes each queue, without settings and counts if its node does not answer in time."""
        within = deadline or Deadline(_ANSWER_TIMEOUT_S)
        infos = {
            target.token: QueueInfo(
                name=target.name,
                namespace=namespace_of(target.key),
                exclusive_node_id=self._router.catalog.machine_of(target.node_id),
            )
            for target in targets
        }

        async def ask(node_id: int) -> None:
            tokens = [target.token for target in targets if target.node_id == node_id]
            request = pb.TransientDescribeRequest(tokens=tokens)
            if answer := await self._router.ask_node(node_id, _DESCRIBE, request, within):
                for held in answer.queues:
                    infos[held.token].MergeFrom(held.queue)

        await ask_all(sorted({target.node_id for target in targets}), ask)
        if policies := policies_of(self._router.catalog):
            async for target in paced(targets):
                info = infos[target.token]
                matched = policies.matching(target.subject(self._router.catalog, info.config))
                matched.name_in(info)
                values = exclusive_values(info.config, matched) if matched.policy else {}
                for name in values.keys() & ("dead_letter_exchange", "dead_letter_routing_key"):
                    setattr(info, f"effective_{name}", values[name].value)
        return [infos[target.token] for target in targets]

    async def discard(
        self, target: TransientTarget, deletion: DeleteQueueRequest | None, deadline: Deadline
    ) -> QueueInfo | None:
        """Purges a queue, or deletes it if its counts meet the conditions of `deletion`.

        Returns the counts just before, or None if the queue has ended. Raises RequestRefused.
        """
        request = pb.TransientDiscardRequest(token=target.token, delete=deletion)
        node_id = target.node_id
        response = await self._cluster.calls.try_ask(node_id, _DISCARD, request, deadline.left_s())
        if response is None:
            text = f"node {node_id}, which holds queue {target.name}, has not answered"
            raise RequestRefused("OUTCOME_UNKNOWN", text)
        return response.queue if response.HasField("queue") else None

    async def _serve_discard(
        self, request: pb.TransientDiscardRequest
    ) -> pb.TransientDiscardResponse:
        if (queue := self._queues.held(request.token)) is None:
            return pb.TransientDiscardResponse()
        if request.HasField("delete"):
            before, _ = await delete_here(queue, request.delete, Emptiness())
        else:
            before = _state_of(queue)
            queue.purge()
        return pb.TransientDiscardResponse(queue=before)

    async def _serve_describe(
        self, request: pb.TransientDescribeRequest
    ) -> pb.TransientDescribeResponse:
        response = pb.TransientDescribeResponse()
        for token in request.tokens:
            if (queue := self._queues.held(token)) is not None:
                response.queues.add(token=token, queue=_state_of(queue))
        return response


async def delete_here(
    queue: InMemoryQueue, request: DeleteQueueRequest, emptiness: Emptiness
) -> tuple[QueueInfo, RequestRefused | None]:
    """Returns the counts just before the deletion, and the refusal if they violate a condition."""
    before = _state_of(queue)
    if (refusal := deletion_refusal(request, before, emptiness)) is None:
        queue.close()
        await queue.flush()
    return before, refusal


def _state_of(queue: InMemoryQueue) -> QueueInfo:
    """Returns only the settings and the counts."""
    return QueueInfo(
        config=queue.declared,
        ready_messages=queue.message_count,
        delayed_messages=queue.delayed_count,
        unacknowledged_messages=queue.unsettled_count,
        consumers=queue.consumer_count,
        account=account_message(queue.balance()),
    )
