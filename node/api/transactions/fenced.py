"""Admits the transactional calls of producers that choose their partitions, as Kafka's do."""

from __future__ import annotations

from collections.abc import Sequence

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.ticket import Ticket
from node.api.access.transaction_callers import id_key, named_caller
from node.api.access.transaction_rights import transactional_id_right
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.base.rpc.call import Deadline
from node.base.rpc.errors import check_within
from node.messaging.transactions.coordinators import Caller
from node.messaging.transactions.fenced import FencedProducers, ProducerEpoch
from node.messaging.transactions.steps import TIMEOUT_MS_MAX
from node.partition.commands import TransactionRef

__all__ = ["FencedTransactionApi", "ProducerEpoch", "TransactionRef"]


class FencedTransactionApi:
    """Every call needs PRODUCE on the transactional id, and may be repeated.

    Besides the usual refusals, a call can fail with PRODUCER_FENCED after a newer epoch was opened,
    TRANSACTION_ABORTED after a timeout or an operator's abort, PRODUCER_EXPIRED for an unknown id,
    and TRANSACTION_NOT_OPEN if it does not fit the transaction's state.
    """

    def __init__(self, producers: FencedProducers, admission: Admission) -> None:
        self._producers = producers
        self._admission = admission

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
            caller = await self._caller(held, transactional_id)
            check_within("timeout_ms", timeout_ms, 1, TIMEOUT_MS_MAX)
            return await self._producers.open(caller, timeout_ms, current, Deadline.of(context))

    async def join(
        self,
        transactional_id: str,
        producer: ProducerEpoch,
        partitions: Sequence[tuple[str, int]],
        context: RequestContext,
        *,
        must_exist: bool = False,
        may_begin: bool = True,
    ) -> TransactionRef:
        """Adds partitions to the open transaction, or to a new one if it `may_begin` one. With
        `must_exist`, it only verifies that. The calls that write check the rights on topics."""
        with AS_REFUSALS, await self._admission.admit("Transact", context) as ticket:
            caller = await self._caller(ticket, transactional_id)
            named = [(context.qualify(topic), partition) for topic, partition in partitions]
            return await self._producers.join(
                caller,
                producer,
                named,
                Deadline.of(context),
                must_exist=must_exist,
                may_begin=may_begin,
            )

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
            caller = await self._caller(ticket, transactional_id)
            return await self._producers.end(
                caller,
                producer,
                Deadline.of(context),
                commit=commit,
                raises_epoch=raises_epoch,
                number=number,
            )

    async def check_available(self, context: RequestContext) -> None:
        """Raises FEATURE_NOT_ENABLED while a node is too old for transactions."""
        with AS_REFUSALS, await self._admission.admit("OpenTransactionalProducer", context):
            await self._producers.check_available()

    def coordinator_node(self, transactional_id: str, context: RequestContext) -> int:
        """Returns the member that serves the id without forwarding, or 0 if none is known."""
        return self._producers.leader_of(id_key("", transactional_id, context))

    async def _caller(self, ticket: Ticket, transactional_id: str) -> Caller:
        context = ticket.context
        right = transactional_id_right(Action.PRODUCE, context.namespace, transactional_id)
        await self._admission.authorize(ticket, None, lambda *_: (right,))
        return named_caller("", transactional_id, context)
