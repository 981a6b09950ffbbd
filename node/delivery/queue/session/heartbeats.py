"""Forwards consumers' heartbeats to leaders that their own links do not reach."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as pb

_ATTEMPT_S = 1.0
_PAUSE_S = 0.1


class HeartbeatRelay:
    """Batches heartbeats by partition and subscription, and sends them through another node."""

    def __init__(
        self, router: PartitionRouter, dispatchers: DispatcherRegistry, tasks: TaskGroup
    ) -> None:
        self._router = router
        self._dispatchers = dispatchers
        self._pending = Coalescer(tasks, "heartbeats", self._send_all)
        self._operation = router.offer("queue.heartbeats", self._record, relays=True)

    def send(self, group_id: int, subscription_id: str, session_id: str) -> None:
        self._pending[group_id, subscription_id].append(session_id)

    async def _send_all(self, queue: tuple[int, str], session_ids: deque[str]) -> None:
        group_id, subscription_id = queue
        request = pb.Heartbeats(subscription_id=subscription_id, session_ids=session_ids)
        session_ids.clear()
        with suppress(RequestRefused):  # A new leader gives each session its full timeout.
            await self._router.ask(group_id, self._operation, request, Deadline(_ATTEMPT_S))
        await asyncio.sleep(_PAUSE_S)

    async def _record(self, local: LocalReplica, request: pb.Heartbeats) -> pb.ConsumerAlive:
        _, leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        for session_id in request.session_ids:
            leader.sessions.record_heartbeat(session_id)
        return pb.ConsumerAlive()
