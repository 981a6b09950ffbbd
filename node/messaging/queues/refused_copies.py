"""Records the copies of routed messages that queues refuse, so that their owners can see them.

The publisher's node counts a refusal in its memory, so describing a queue asks all nodes.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass

from cluster.api import Cluster, peer_method
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.v1 import routing_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo

logger = logging.getLogger(__name__)

REMEMBERED_QUEUES_MAX = 10_000

_REFUSED = peer_method("queue.refused", pb.RefusedCopiesRequest, pb.RefusedCopiesResponse)
_ANSWER_TIMEOUT_S = 1.0
_REASON_CHARACTERS_MAX = 200
# These are the shortest times between two warnings about one queue, and about any queues.
_QUEUE_WARNING_S = 60.0
_NODE_WARNING_S = 1.0


@dataclass(slots=True)
class _RefusalTally:
    count: int = 0
    last_reason: str = ""
    last_at_ms: int = 0
    quiet_until: float = -math.inf


class RefusedCopies:
    """Counts refusals by `storage_id`, so that a later queue of the same name starts at zero."""

    def __init__(self, cluster: Cluster, counters: NodeCounters) -> None:
        self._cluster = cluster
        self._counters = counters
        self._tallies: dict[str, _RefusalTally] = {}  # in the order of their last refusals
        self._quiet_until = -math.inf
        cluster.calls.serve(_REFUSED, self._serve)

    def add(self, storage_id: str, name: str, refused: RequestRefused) -> None:
        self._counters.count_refused_copy(name, refused.reason)
        tally = self._tallies.pop(storage_id, None) or _RefusalTally()
        self._tallies[storage_id] = tally
        if len(self._tallies) > REMEMBERED_QUEUES_MAX:
            del self._tallies[next(iter(self._tallies))]
        tally.count += 1
        tally.last_reason = str(refused)[:_REASON_CHARACTERS_MAX]
        tally.last_at_ms = self._cluster.platform.clock.wall_ms()
        now = asyncio.get_running_loop().time()
        if now >= max(tally.quiet_until, self._quiet_until):
            tally.quiet_until = now + _QUEUE_WARNING_S
            self._quiet_until = now + _NODE_WARNING_S
            text = "queue %s refused a routed message (%d so far on this node): %s"
            logger.warning(text, name, tally.count, tally.last_reason)

    async def describe(self, storage_ids: set[str], deadline: Deadline) -> Mapping[str, QueueInfo]:
        """Returns the refusal fields of the queues that have any. It leaves out the nodes that do
        not answer soon or do not know the call."""
        cluster = self._cluster
        request = pb.RefusedCopiesRequest(storage_ids=sorted(storage_ids))
        timeout_s = min(_ANSWER_TIMEOUT_S, deadline.left_s() / 2)
        answers = [await self._serve(request)]

        async def ask(node_id: int) -> None:
            if answer := await cluster.calls.try_ask(node_id, _REFUSED, request, timeout_s):
                answers.append(answer)

        others = [
            one.node_id for one in cluster.catalog.members() if one.node_id != cluster.node_id
        ]
        await ask_all(list(filter(cluster.is_alive, others)) if storage_ids else [], ask)
        sums: dict[str, QueueInfo] = {}
        for answer in answers:
            for storage_id, part in answer.queues.items():
                total = sums.setdefault(storage_id, QueueInfo())
                count = total.refused_messages + part.refused_messages
                if part.last_refused_at_ms >= total.last_refused_at_ms:
                    total.CopyFrom(part)
                total.refused_messages = count
        return sums

    async def _serve(self, request: pb.RefusedCopiesRequest) -> pb.RefusedCopiesResponse:
        return pb.RefusedCopiesResponse(
            queues={
                storage_id: QueueInfo(
                    refused_messages=tally.count,
                    last_refusal=tally.last_reason,
                    last_refused_at_ms=tally.last_at_ms,
                )
                for storage_id in request.storage_ids
                if (tally := self._tallies.get(storage_id)) is not None
            }
        )
