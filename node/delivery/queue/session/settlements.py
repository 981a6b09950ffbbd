"""Sends settlements from any node to the leaders of their partitions, and receives them there.

A settlement names its lease and is therefore idempotent, so it is repeated until a leader answers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import in_turns
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.queue.session.settlement_plan import SettlementPlan, plan_in_steps
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as own
from quorumq.v1 import messaging_pb2 as pb

_RELAY_TIMEOUT_S = 1.0
_RELAY_PAUSE_S = 0.1  # Heartbeats that arrive meanwhile share the next request.


class SettlementForwarder:
    """Sends settlements, session closings and heartbeats to a leader as separate calls. They need
    no link, which is the stream between a consumer's session and the leader."""

    def __init__(
        self, router: PartitionRouter, dispatchers: DispatcherRegistry, tasks: TaskGroup
    ) -> None:
        self._router = router
        self._dispatchers = dispatchers
        self._heartbeats = Coalescer(tasks, "heartbeats", self._send_heartbeats)
        self._relay = router.offer("queue.heartbeats", self._heartbeats_here, relays=True)
        self._settle = router.offer("queue.settle", self._settle_here, changes=True, relays=True)
        self._close = router.offer(
            "queue.close_session", self._close_here, changes=True, relays=True
        )

    async def settle(
        self,
        topic: Topic,
        subscription_id: str,
        settlements: Sequence[pb.Settlement],
        deadline: Deadline,
    ) -> list[pb.SettlementResult]:
        """Returns a result for each range or receipt, or one for a settlement without any. Raises
        RequestRefused, before anything is settled, if the request is malformed."""
        try:
            plan = await in_turns(plan_in_steps(self._router, topic, subscription_id, settlements))
        except RequestRefused as refused:
            if refused.reason != "PARTITION_NOT_FOUND":
                raise
            # This node may not yet know a partition that was just added.
            topic = await self._router.with_partition(topic, topic.partitions, deadline)
            plan = await in_turns(plan_in_steps(self._router, topic, subscription_id, settlements))
        await self.forward(topic, plan, deadline)
        return plan.results

    async def forward(self, topic: Topic, plan: SettlementPlan, deadline: Deadline) -> None:
        """Completes the plan's results with outcomes or errors."""

        async def ask(partition: int) -> None:
            group_id = topic.group_ids[partition]
            rounds = plan.rounds[partition]
            while rounds:
                request = rounds[0].request
                try:
                    answer = await self._router.ask(group_id, self._settle, request, deadline)
                except RequestRefused as refused:
                    plan.fail(partition, refused)
                    return
                plan.record(partition, answer.outcomes)

        await ask_all(list(plan.rounds), ask, comes_last=partial(self._router.lacks_leader, topic))

    async def close_session(
        self,
        topic: Topic,
        partitions: Sequence[int],
        consumer: own.OpenConsumer,
        within_s: float,
        received: Mapping[int, int] | None,
    ) -> None:
        """Closes the consumer's session in each partition whose leader answers in time. Leases
        beyond the ids in `received` are released as undelivered."""

        async def close(partition: int) -> None:
            request = own.CloseSessionRequest(
                subscription_id=consumer.subscription_id,
                session_id=consumer.session_id,
                last_lease_id=None if received is None else received.get(partition, 0),
            )
            group_id = self._router.group_id(topic, partition)
            await self._router.ask(group_id, self._close, request, Deadline(within_s))

        await ask_all(partitions, close)

    def relay_heartbeat(self, group_id: int, consumer: own.OpenConsumer, silent_ms: int) -> None:
        """Sends a heartbeat through another node, together with others for the same queue."""
        self._heartbeats[group_id, consumer.subscription_id].append(
            (consumer.session_id, silent_ms)
        )

    async def _send_heartbeats(
        self, queue: tuple[int, str], sessions: deque[tuple[str, int]]
    ) -> None:
        group_id, subscription_id = queue
        request = own.Heartbeats(subscription_id=subscription_id)
        while sessions:
            session_id, silent_ms = sessions.popleft()
            request.session_ids.append(session_id)
            request.silent_ms.append(silent_ms)
        with suppress(RequestRefused):  # A new leader gives each session its full timeout.
            await self._router.ask(group_id, self._relay, request, Deadline(_RELAY_TIMEOUT_S))
        await asyncio.sleep(_RELAY_PAUSE_S)

    # --- on the leader ---------------------------------------------------------------------------

    async def _heartbeats_here(
        self, local: LocalReplica, request: own.Heartbeats
    ) -> own.ConsumerAlive:
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        silences = iter(request.silent_ms)
        for session_id in request.session_ids:
            leader.sessions.record_heartbeat(session_id, next(silences, 0))
        return own.ConsumerAlive()

    async def _settle_here(
        self, local: LocalReplica, request: own.SettleRequest
    ) -> own.SettleResponse:
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        return own.SettleResponse(outcomes=await leader.settle(request))

    async def _close_here(
        self, local: LocalReplica, request: own.CloseSessionRequest
    ) -> own.CloseSessionResponse:
        leader = self._dispatchers.queue_leader(local.group_id, request.subscription_id)
        last_lease_id = request.last_lease_id if request.HasField("last_lease_id") else None
        was_open = await leader.closings.close(request.session_id, last_lease_id)
        return own.CloseSessionResponse(was_open=was_open)
