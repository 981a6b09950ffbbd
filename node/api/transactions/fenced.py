"""Serves the transactional calls of producers that choose their partitions, as Kafka's do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.ticket import Ticket
from node.api.access.transaction_callers import id_key, id_right, named_caller
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.base.rpc.call import Deadline
from node.base.rpc.errors import check_within, ignoring
from node.messaging.transactions.coordinators import Caller, Coordinators
from node.messaging.transactions.participants import ref_of
from node.messaging.transactions.steps import TIMEOUT_MS_MAX
from node.partition.commands import TransactionRef
from node.store.metadata.coordinator_placement import group_among
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import transactions_pb2 as own

__all__ = ["FencedTransactionApi", "ProducerEpoch", "TransactionRef"]


class ProducerEpoch(NamedTuple):
    """Identifies one process that uses a transactional id. Epochs start at 0."""

    producer_id: int
    epoch: int


@dataclass(eq=False, repr=False)
class FencedTransactionApi:
    """Every call needs PRODUCE on the transactional id, and may be repeated.

    Besides the usual refusals, a call can fail with PRODUCER_FENCED after a newer epoch was opened,
    TRANSACTION_ABORTED after a timeout or an operator's abort, PRODUCER_EXPIRED for an unknown id,
    and TRANSACTION_NOT_OPEN if it does not fit the transaction's state.
    """

    _router: PartitionRouter
    _coordinators: Coordinators
    _admission: Admission

    async def open(
        self,
        transactional_id: str,
        timeout_ms: int,
        current: ProducerEpoch | None,
        context: RequestContext,
    ) -> ProducerEpoch:
        """Aborts the open transaction and begins a new epoch. With `current`, it fails if another
        producer has taken the id over."""
        with AS_REFUSALS, await self._admission.admit("OpenTransactionalProducer", context) as held:
            await self._authorize(held, transactional_id)
            check_within("timeout_ms", timeout_ms, 1, TIMEOUT_MS_MAX)
            return await self.new_epoch("", transactional_id, timeout_ms, current, context)

    async def new_epoch(
        self,
        namespace: str,
        name: str,
        timeout_ms: int,
        current: ProducerEpoch | None,
        context: RequestContext,
    ) -> ProducerEpoch:
        """Serves an admitted caller, once the id's last transaction has ended in all partitions."""
        deadline = Deadline.of(context)

        async def attempt() -> ProducerEpoch:
            command = self._command(named_caller(namespace, name, context), current)
            command.open.timeout_ms = timeout_ms
            return _producer(await self._coordinators.ask(command, deadline))

        with ignoring("PERMISSION_DENIED"):
            return await attempt()
        # The id has another owner, but this node may have missed a grant that overrides that.
        await self._admission.refresh_rights()
        return await attempt()

    async def join(
        self,
        transactional_id: str,
        producer: ProducerEpoch,
        partitions: Sequence[tuple[str, int]],
        context: RequestContext,
        *,
        must_exist: bool = False,
        may_begin: bool = True,
        are_inputs: bool = False,
    ) -> TransactionRef:
        """Adds partitions to the open transaction, or to a new one if it `may_begin` one. With
        `must_exist`, it only verifies that. They `are_inputs` if it commits offsets in them. The
        calls that write check the rights on topics."""
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            caller = await self._authorize(ticket, transactional_id)
            command = self._command(caller, producer)
            deadline = Deadline.of(context)
            command.join.only_verifies = must_exist
            command.join.never_begins = not may_begin
            command.join.are_inputs = are_inputs
            for name, partition in partitions:
                topic = await self._router.topic(context.qualify(name), None, deadline)
                topic = await self._router.with_partition(topic, partition, deadline)
                command.join.participants.append(self._router.group_id(topic, partition))
            return ref_of(caller.key, (await self._coordinators.ask(command, deadline)).transaction)

    async def end(
        self,
        transactional_id: str,
        producer: ProducerEpoch,
        context: RequestContext,
        *,
        commit: bool,
        raises_epoch: bool,
        number: int = 0,
    ) -> ProducerEpoch:
        """Returns when the decision is durable. The partitions learn it shortly afterwards.

        With a `number`, this raises OPERATION_CONFLICT if another transaction is open."""
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            caller = await self._authorize(ticket, transactional_id)
            command = self._command(caller, producer)
            command.decide.commit = commit
            command.decide.raises_epoch = raises_epoch
            command.decide.number = number
            return _producer(await self._coordinators.ask(command, Deadline.of(context)))

    async def coordinator_node(self, transactional_id: str, context: RequestContext) -> int:
        """Returns the member that serves the id without forwarding, or 0 if none is known."""
        with AS_REFUSALS, await self._admission.admit("OpenTransactionalProducer", context):
            key = id_key("", transactional_id, context)
        topic = self._coordinators.placement.known
        leadership = topic and self._router.leadership(group_among(topic.group_ids, key))
        return leadership[0] if leadership else 0

    async def _authorize(self, ticket: Ticket, transactional_id: str) -> Caller:
        context = ticket.context
        right = id_right(Action.PRODUCE, f"{context.namespace}/{transactional_id}")
        await self._admission.authorize(ticket, None, lambda *_: (right,))
        return named_caller("", transactional_id, context)

    def _command(self, caller: Caller, producer: ProducerEpoch | None) -> own.CoordinatorCommand:
        command = self._coordinators.command(caller)
        if producer is not None:
            command.client.producer.producer_id, command.client.producer.epoch = producer
        return command


def _producer(reply: own.CoordinatorReply) -> ProducerEpoch:
    return ProducerEpoch(reply.producer.producer_id, reply.producer.epoch)
