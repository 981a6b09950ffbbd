"""Ensures that an MQTT client id has at most one connection in the cluster.

Each client id hashes to a partition of an internal topic, its *coordinator*. This service claims
the ids of this node's connections (lease.py), and runs the coordinators that this node leads
(coordinator.py).

A node holds all its claims at one coordinator under one *lease*, so they end if the node dies. A
client's *will* is the message to publish when its connection is lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from cluster.api import Cluster
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.rounds import SharedRounds
from node.base.background.timing import QUICK_RETRY_S, poll_until, retry
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.owners.coordinator import CoordinatorTerm
from node.messaging.mqtt.owners.duties import CloseSession, Duties, PublishWill
from node.messaging.mqtt.owners.lease import (
    Claim,
    CoordinatorOperations,
    LeaseEnded,
    Loss,
    NodeLease,
)
from node.messaging.mqtt.owners.rows import LEASES, CoordinatorRows
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.coordinator_placement import (
    CoordinatorPlacement,
    TopicPlanner,
    group_among,
)
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import MQTT_OWNERS_TOPIC, Topic
from node.store.replica.local import LocalReplica
from node.v1 import mqtt_owners_pb2 as pb

# The timeout of a claim covers an election, the lease of a dead node and the publication of a will.
CLAIM_S = 20.0


class SessionOwners:
    """Exists on every node, because any node may lead a partition of the internal topic."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        *,
        plan_topic: TopicPlanner,
        publish_will: PublishWill,
        on_abandoned: CloseSession,
        tasks: TaskGroup,
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._tasks = tasks
        self._placement = CoordinatorPlacement(router, access, plan_topic, MQTT_OWNERS_TOPIC)
        self._creations = SharedRounds(tasks, "create mqtt coordinators", self._create)
        self._duties = Duties(publish_will, on_abandoned)
        self._leases: dict[int, NodeLease] = {}  # by group id
        self._terms: dict[int, CoordinatorTerm] = {}  # by group id
        self._reviews = KeyedTasks(tasks, "review mqtt coordinator")
        self._operations = CoordinatorOperations(
            router.offer("mqtt.renew_lease", self._renew_here, relays=True),
            router.offer("mqtt.change_claims", self._change_here, changes=True, relays=True),
        )
        router.watch_led(self._leader_changed)

    async def claim(
        self,
        namespace: str,
        client_id: str,
        on_lost: Callable[[Loss], None],
        *,
        clean_start: bool,
        will: bytes = b"",
        will_delay_ms: int = 0,
        owner: str = "",
    ) -> Claim:
        """Returns when no other connection has the client id, and its due will is published.

        `on_lost` is called at most once, and must stop the connection's input and deliveries at
        once. The caller must release the claim in any case. Raises RequestRefused: NO_LEADER,
        FEATURE_NOT_ENABLED, QUOTA for a large will, or OPERATION_CONFLICT if a later claim has won.
        An `owner` other than root gets PERMISSION_DENIED for the client id of another one.
        """
        key = f"{namespace}/{client_id}"

        async def attempt() -> Claim:
            change = pb.MqttClaimChange(
                key=key,
                clean_start=clean_start,
                will=will,
                will_delay_ms=will_delay_ms,
                owner=owner,
            )
            lease = await self._lease_for(key)
            return await lease.claim(change, on_lost)

        return await _claim_in_time(attempt)

    async def hold(self, client_id: str, on_lost: Callable[[Loss], None]) -> Claim:
        """Works like `claim` for a client id that no other connection can ask for, but writes
        nothing. The connection still ends if this node is cut off."""

        async def attempt() -> Claim:
            valid = (lease for lease in self._leases.values() if lease.is_valid)
            lease = next(valid, None) or await self._lease_for(client_id)
            return await lease.hold(on_lost)

        return await _claim_in_time(attempt)

    async def stop(self, *, within_s: float) -> None:
        """Waits for the releases, so that the clients need not wait for this node's leases."""

        def is_done() -> bool:
            return not any(lease.has_changes for lease in self._leases.values())

        await poll_until(is_done, QUICK_RETRY_S, Deadline(within_s))

    async def _lease_for(self, key: str) -> NodeLease:
        topic = self._placement.known or await self._creations.ask(None)
        group_id = group_among(topic.group_ids, key)
        lease = self._leases.get(group_id)
        if lease is None or lease.has_ended:
            lease = self._leases[group_id] = NodeLease(
                self._router, self._operations, group_id, self._cluster.me.incarnation, self._tasks
            )
        return lease

    async def _create(self, callers: Iterable[None]) -> list[Topic]:
        """Creates the internal topic once for all concurrent callers."""
        topic = self._placement.known or await self._placement.create(Deadline(HOLD_S))
        return [topic for _ in callers]

    # On the leader of a coordinator

    async def _renew_here(
        self, local: LocalReplica, request: pb.MqttLeaseRequest
    ) -> pb.MqttLeaseResponse:
        return await self._ensure_term(local).renew(request)

    async def _change_here(
        self, local: LocalReplica, request: pb.MqttClaimChanges
    ) -> pb.MqttClaimsChanged:
        return await self._ensure_term(local).change(request)

    def _leader_changed(self, group_id: int) -> None:
        topic = self._placement.known
        if group_id in self._terms or (topic is not None and group_id in topic.group_ids):
            self._reviews.start(group_id, self._review, group_id)

    async def _review(self, group_id: int) -> None:
        """Ends a term that is over, and begins one if there are leases or wills to watch."""
        term = self._terms.get(group_id)
        if term is not None and not term.rows.is_current:
            self._terms.pop(group_id).end()
        if (local := self._router.led_here(group_id)) is not None:
            rows = local.store.machine.group_rows.groups
            # The key LEASES keeps one row, with the last epoch, even without any lease.
            has_leases = len(rows.get(LEASES, ())) > 1
            has_other_keys = len(rows) > 1
            if has_leases or has_other_keys:
                with suppress(TaskGroupClosing):
                    self._ensure_term(local)

    def _ensure_term(self, local: LocalReplica) -> CoordinatorTerm:
        """Returns the coordinator for the leader's current term, and starts it if necessary."""
        if (term := self._terms.get(local.group_id)) is not None:
            if term.rows.is_current:
                return term
            term.end()
        wall_ms = self._cluster.time.now_ms
        rows = CoordinatorRows(self._router, local, wall_ms, self._tasks)
        term = CoordinatorTerm(rows, self._duties, self._cluster.running_clock, wall_ms)
        self._tasks.start(term.run(), name="mqtt coordinator")
        self._terms[local.group_id] = term
        return term


async def _claim_in_time(attempt: Callable[[], Awaitable[Claim]]) -> Claim:
    """Repeats the attempt whenever its lease ends. Raises RequestRefused."""
    try:
        async with asyncio.timeout(CLAIM_S):
            return await retry(attempt, on=LeaseEnded)
    except TimeoutError:
        raise RequestRefused("NO_LEADER", "the client id could not be claimed in time") from None
    except TaskGroupClosing:
        raise RequestRefused("NODE_DRAINING", "the node is stopping") from None
