"""Serves producers that an epoch fences and that choose their partitions, like Kafka's."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from cluster import features
from node.base.rpc.call import Deadline
from node.messaging.transactions.coordinators import Caller, Coordinators
from node.messaging.transactions.participants import ref_of
from node.messaging.transactions.placement import group_among
from node.partition.commands import TransactionRef
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import transactions_pb2 as own


class ProducerEpoch(NamedTuple):
    """Identifies one process that uses a transactional id. Epochs start at 0."""

    producer_id: int
    epoch: int


class FencedProducers:
    """Every call may be repeated, and raises RequestRefused."""

    def __init__(self, router: PartitionRouter, coordinators: Coordinators) -> None:
        self._router = router
        self._coordinators = coordinators

    async def open(
        self, caller: Caller, timeout_ms: int, current: ProducerEpoch | None, deadline: Deadline
    ) -> ProducerEpoch:
        """Returns a new epoch once the id's last transaction has ended in all partitions."""
        command = self._command(caller, current)
        command.open.timeout_ms = timeout_ms
        return _producer(await self._coordinators.ask(command, deadline))

    async def join(
        self,
        caller: Caller,
        producer: ProducerEpoch,
        partitions: Sequence[tuple[str, int]],
        deadline: Deadline,
        *,
        must_exist: bool,
        may_begin: bool,
    ) -> TransactionRef:
        """Returns the open transaction, in which the caller may then write to the partitions."""
        command = self._command(caller, producer)
        command.join.only_verifies, command.join.never_begins = must_exist, not may_begin
        for name, partition in partitions:
            topic = await self._router.topic(name, None, deadline)
            topic = await self._router.with_partition(topic, partition, deadline)
            command.join.participants.append(self._router.group_id(topic, partition))
        return ref_of(caller.key, (await self._coordinators.ask(command, deadline)).transaction)

    async def end(
        self,
        caller: Caller,
        producer: ProducerEpoch,
        deadline: Deadline,
        *,
        commit: bool,
        raises_epoch: bool,
        number: int,
    ) -> ProducerEpoch:
        """Returns the producer's next epoch once the decision is durable."""
        command = self._command(caller, producer)
        command.decide.commit, command.decide.raises_epoch = commit, raises_epoch
        command.decide.number = number
        return _producer(await self._coordinators.ask(command, deadline))

    async def check_available(self) -> None:
        await self._router.ensure_cluster_version(features.TRANSACTIONS)

    def leader_of(self, key: str) -> int:
        """Returns the member that coordinates the key, or 0 if none is known."""
        topic = self._coordinators.placement.known
        leadership = topic and self._router.leadership(group_among(topic.group_ids, key))
        return leadership[0] if leadership else 0

    def _command(self, caller: Caller, producer: ProducerEpoch | None) -> own.CoordinatorCommand:
        command = self._coordinators.command(caller)
        if producer is not None:
            command.client.producer.producer_id, command.client.producer.epoch = producer
        return command


def _producer(reply: own.CoordinatorReply) -> ProducerEpoch:
    return ProducerEpoch(reply.producer.producer_id, reply.producer.epoch)
