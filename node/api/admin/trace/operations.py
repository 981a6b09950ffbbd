"""Registers the parts of a trace that run on partition leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cluster.api import NotLeader
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.worker_names import name_workers
from node.api.admin.scans import STEP_S, ask_briefly
from node.api.admin.trace.copy_search import find_copy
from node.api.admin.trace.inspection import Inspection
from node.api.admin.trace.letter_search import find_letter
from node.api.admin.trace.search import search
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.subscriptions.consumer_views import ConsumerViews
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

# One request can start hundreds of searches, and each takes a share of every event-loop iteration.
_LINK_SEARCHES_MAX = 4

_FindLink = Callable[[LocalReplica, own.LinkRequest, Deadline], Awaitable[own.LinkResponse]]


@dataclass(eq=False, repr=False)
class TraceOperations:
    """Holds the operations that a trace asks of leaders. None of them changes anything."""

    router: PartitionRouter
    find_queue: FindQueue
    consumers: ConsumerViews
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self.sessions = self.consumers.sessions
        self.search = self.router.offer("trace.search", search)
        self.letter = self.router.offer("trace.letter", partial(self._link, find_letter))
        self.copy = self.router.offer("trace.copy", partial(self._link, find_copy))
        self._link_searches = asyncio.Semaphore(_LINK_SEARCHES_MAX)
        self._inspect = self.router.offer("trace.inspect", self._inspect_as_leader)

    async def inspect(
        self, group_id: int, request: own.InspectRequest, deadline: Deadline
    ) -> tuple[own.InspectResponse, bool]:
        """Returns what is known of a record, and whether the leader said so.

        Without an answer from the leader, this node's replica is used if there is one.
        """
        answer = await ask_briefly(self.router, group_id, self._inspect, request, deadline)
        if not isinstance(answer, RequestRefused):
            return answer, True
        response = own.InspectResponse()
        if (local := self.router.local(group_id)) is not None:
            inspection = Inspection(
                local, self.router, request.offset, self.wall_ms(), lambda _: None
            )
            with suppress(CorruptEntry, CorruptRow):
                response = await inspection.run(list(request.subscription_ids))
        if response.presence == pb.RECORD_PRESENCE_NOT_WRITTEN:  # The replica may just lag.
            response = own.InspectResponse()
        holder = name_workers(f"node {self.router.node_id}")
        source = f"This is the state of {holder}'s replica and may be outdated."
        response.notes.append(
            f"The partition's leader did not answer: {unavailable(answer)}."
            f" {source if response.presence else 'Nothing is known about the record.'}"
        )
        return response, False

    async def _link(
        self, find: _FindLink, local: LocalReplica, request: own.LinkRequest
    ) -> own.LinkResponse:
        await local.group.read_index()
        within = Deadline(STEP_S)  # It includes the wait, so that no backlog of searches builds up.
        async with self._link_searches:
            return await find(local, request, within)

    async def _inspect_as_leader(
        self, local: LocalReplica, request: own.InspectRequest
    ) -> own.InspectResponse:
        await local.group.read_index()

        def find_leader(subscription_id: str) -> QueueLeader | None:
            try:
                return self.find_queue(local.group_id, subscription_id)
            except RequestRefused, NotLeader:
                return None

        now_ms = local.store.stamp().wall_time_ms
        inspection = Inspection(local, self.router, request.offset, now_ms, find_leader)
        return await inspection.run(list(request.subscription_ids))


def unavailable(refused: RequestRefused) -> str:
    """Says why a leader gave no answer, without naming anything that the caller may not see."""
    if refused.reason == "REMOTE_UNAVAILABLE":
        return "it cannot reach the remote store, which has the record"
    if refused.reason == "CORRUPT":
        return "the stored record is damaged"
    return "there is none, or it cannot be reached"
