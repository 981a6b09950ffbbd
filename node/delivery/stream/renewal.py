"""Renews a stream consumer's ownership of its partitions while the node's heartbeats cannot.

A renewal reports how long the consumer has been silent. A node therefore cannot keep the partitions
of a dead consumer from expiring.
"""

from __future__ import annotations

import asyncio

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.delivery.liveness.heartbeats import HEARTBEAT_S, TimeoutKeys
from node.delivery.stream.feed import OwnedPartition
from node.delivery.stream.held_partitions import HeldPartitions
from node.delivery.stream.member import StreamMember
from node.delivery.stream.retries import StreamRetries
from node.delivery.stream.timeouts import owner_key
from node.v1 import share_pb2 as own


class OwnershipRenewal:
    """Contacts the leaders of the owned partitions after each `renew_soon`.

    It has two tasks, so that unreachable leaders do not delay the renewals at the others.
    """

    def __init__(self, member: StreamMember, held: HeldPartitions, retries: StreamRetries) -> None:
        self._member = member
        self._held = held
        self._retries = retries
        self._direct_due = asyncio.Event()
        self._relayed_due = asyncio.Event()

    def renew_soon(self) -> None:
        self._direct_due.set()
        self._relayed_due.set()

    def heartbeat_keys(self) -> TimeoutKeys | None:
        """Returns the keys by which the node's heartbeats renew the ownerships, or None if the
        leader of an owned partition is unknown."""
        subscription_id = self._member.consumer.subscription_id
        keys = []
        for owned in self._held.owned():
            leadership = self._member.router.leadership(owned.group_id)
            if leadership is None:
                return None
            node_id, _ = leadership
            fences = owned.generation, owned.stream, owned.failures.version
            key = owner_key(subscription_id, owned.partition, *fences)
            keys.append((node_id, key))
        return keys

    async def run_direct(self) -> None:
        """Sends one request to each reachable node that leads owned partitions."""
        while await self._direct_due.wait():
            self._direct_due.clear()
            self._end_session_if_expired()
            self._refresh_subscription()
            await ask_all(self._group_by_reachable_leader(), self._renew)

    async def run_relayed(self) -> None:
        """Sends one request through other nodes for each partition with an unreachable leader."""

        async def renew(owned: OwnedPartition) -> int:
            await self._renew([owned])
            return owned.partition

        reaches_leader = self._member.router.reaches_leader
        while await self._relayed_due.wait():
            self._relayed_due.clear()
            unreachable = [one for one in self._held.owned() if not reaches_leader(one.group_id)]
            answers = await ask_all(unreachable, renew) if unreachable else []
            self._member.relayed = {answer for answer in answers if isinstance(answer, int)}

    def _end_session_if_expired(self) -> None:
        timeout_ms = self._member.consumer.session_timeout_ms
        if self._member.silent_ms() > timeout_ms:
            text = f"nothing was heard for {timeout_ms} ms"
            self._member.stream.refuse(RequestRefused("SESSION_EXPIRED", text))

    def _refresh_subscription(self) -> None:
        member = self._member
        subscription = member.router.catalog.subscription_by_id(member.consumer.subscription_id)
        if subscription is None:
            text = "the subscription was deleted"
            member.stream.refuse(RequestRefused("SUBSCRIPTION_NOT_FOUND", text))
        else:
            member.subscription = subscription

    def _group_by_reachable_leader(self) -> list[list[OwnedPartition]]:
        router = self._member.router
        by_node: dict[int, list[OwnedPartition]] = {}
        for owned in self._held.owned():
            leadership = router.leadership(owned.group_id)
            if leadership is not None and router.reaches_leader(owned.group_id):
                node_id, _ = leadership
                by_node.setdefault(node_id, []).append(owned)
        return list(by_node.values())

    async def _renew(self, partitions: list[OwnedPartition]) -> None:
        """Renews the ownership of partitions that one node leads. Raises RequestRefused."""
        member = self._member
        request = own.KeepPartitionsRequest(
            subscription_id=member.consumer.subscription_id, silent_ms=member.silent_ms()
        )
        for owned in partitions:
            request.partitions.add(
                group_id=owned.group_id,
                generation=owned.generation,
                stream=owned.stream,
                failures_version=owned.failures.version,
            )
        answer = await member.router.ask(
            partitions[0].group_id, member.owners.keep, request, Deadline(HEARTBEAT_S)
        )
        if answer.replaced:
            text = "the session was opened again elsewhere"
            member.stream.refuse(RequestRefused("SESSION_REPLACED", text))
        for owned in partitions:
            if owned.group_id in answer.lost:
                self._held.drop_lost(owned)
            elif owned.group_id in answer.changed:
                self._retries.refresh(owned)
