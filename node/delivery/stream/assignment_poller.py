"""Asks the coordinator which partitions a stream consumer should own.

The *coordinator* is the leader of the first partition that has a leader, normally partition 0.
Nodes may disagree on it. That is safe, because each partition records its own owner.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.liveness.heartbeats import TimeoutKeys
from node.delivery.stream.held_partitions import HeldPartitions
from node.delivery.stream.member import CLOSE_TIMEOUT_S, StreamMember
from node.delivery.stream.timeouts import member_key
from node.v1 import share_pb2 as own

_PROBE_TIMEOUT_S = 0.6  # This is long enough to try two relays.
_FAILOVER_TIMEOUT_S = 3.0  # An ordinary election should not change the coordinating partition.


class AssignmentPoller:
    """Passes the consumer's assignment to `held`. Each poll also renews its membership."""

    def __init__(self, member: StreamMember, held: HeldPartitions) -> None:
        self._member = member
        self._held = held
        self._partition = 0  # Its leader is the coordinator.
        self._leader_term = 0  # of the coordinator; 0 until it has answered
        self._poll_due = asyncio.Event()

    async def run(self) -> None:
        """Polls at the start and after each `poll_soon`, until cancelled."""
        if self._member.opened.HasField("session_id"):
            await self._held.reclaim()
        while True:
            await self._poll()
            await self._poll_due.wait()
            self._poll_due.clear()

    def poll_soon(self) -> None:
        self._poll_due.set()

    async def leave(self) -> None:
        """Ends the membership. If the coordinator does not answer, the session timeout ends it."""
        request = self._build_request()
        request.is_leaving = True
        with suppress(RequestRefused):
            await self._ask(self._partition, request, CLOSE_TIMEOUT_S)

    def heartbeat_keys(self) -> TimeoutKeys | None:
        """Returns the key by which the node's heartbeats renew the membership, or None if the
        session has to poll."""
        topic = self._member.topic
        leadership = self._member.router.leadership(topic.group_ids[0])
        if self._partition != 0 or leadership is None:
            return None
        node_id, term = leadership
        if term != self._leader_term:
            return None
        request = self._build_request()
        key = member_key(request, self._held.assigned, coordinator=0, partitions=topic.partitions)
        return [(node_id, key)]

    async def _poll(self) -> None:
        """Fetches the assignment, and starts again whenever the coordinator has changed."""
        member = self._member
        while True:
            await self._prefer_lowest_partition()
            timeout_s = _FAILOVER_TIMEOUT_S if member.topic.partitions > 1 else HOLD_S
            try:
                answer = await self._ask(self._partition, self._build_request(), timeout_s)
            except RequestRefused as refused:
                alternative = self._first_led_partition()
                if refused.error.retriable and alternative != self._partition:
                    self._switch_to(alternative)
                    continue
                member.report_error(self._partition, refused)
                return
            if answer.leader_term == self._leader_term:
                break
            self._leader_term = answer.leader_term
        member.report_recovery(self._partition)
        # The coordinator may learn of added partitions before this node does.
        self._held.assign(one for one in answer.partitions if one < member.topic.partitions)

    async def _prefer_lowest_partition(self) -> None:
        """Moves back towards partition 0, whose leader may be known only to other nodes."""
        first_led = self._first_led_partition()
        if first_led < self._partition:
            self._switch_to(first_led)
        if self._partition != 0:
            probe = own.ShareRequest()  # A request without a term changes nothing.
            with suppress(RequestRefused):
                await self._ask(0, probe, _PROBE_TIMEOUT_S)
                self._switch_to(0)

    def _first_led_partition(self) -> int:
        for partition in range(self._member.topic.partitions):
            if not self._member.lacks_leader(partition):
                return partition
        return 0

    def _switch_to(self, partition: int) -> None:
        self._member.report_recovery(self._partition)
        self._partition = partition
        self._leader_term = 0

    async def _ask(
        self, partition: int, request: own.ShareRequest, timeout_s: float
    ) -> own.ShareResponse:
        member = self._member
        group_id = member.topic.group_ids[partition]
        return await member.router.ask(group_id, member.owners.share, request, Deadline(timeout_s))

    def _build_request(self) -> own.ShareRequest:
        consumer = self._member.consumer
        return own.ShareRequest(
            subscription_id=consumer.subscription_id,
            session_id=consumer.session_id,
            session_timeout_ms=consumer.session_timeout_ms,
            silent_ms=self._member.silent_ms(),
            wanted=self._member.opened.partitions,
            owned=self._held.claimed(),
            leader_term=self._leader_term,
            consumer_name=consumer.consumer_name,
            node_id=consumer.node_id,
        )
