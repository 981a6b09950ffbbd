"""Commits a buffered transaction as one transaction of the broker."""

from __future__ import annotations

from contextlib import ExitStack

from node.api.queues.consuming import Disposition
from node.api.queues.ledger import (
    enlist,
)
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.errors import DestinationError, Problem, error_of
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.sending import Sender
from node.protocols.activemq.destinations.settling import Settlements
from node.protocols.activemq.destinations.transactions import Transaction
from quorumq.v1.messaging_pb2 import AckRequest


async def commit(
    transaction: Transaction, parts: ClientParts, sender: Sender, settlements: Settlements
) -> None:
    """Raises DestinationError, after returning the transaction's inputs to their queues."""
    held = [one for settled in transaction.settlements.values() for one in settled]
    try:
        if (failure := transaction.failure) is not None:
            raise DestinationError(Problem.ROLLED_BACK, failure.text, failure.refusal)
        with ExitStack() as stack:
            acks, afterwards = await enlist(held, stack, lambda one: not one.feed.drops_rejected)
            await _store(transaction, acks, parts, sender)
    except BaseException as error:
        # This is safe even if the outcome is unknown: a release does not affect a prepared
        # record, and one that arrives first makes the transaction abort.
        for one in held:
            settlements.settle(one.taken, Disposition.REQUEUE)
        if isinstance(error, RequestRefused):
            raise _failed(error) from None
        raise
    finally:
        messages = transaction.buffer.clear()
    parts.new_context().client.published += len(messages)
    for taken, disposition, cause in afterwards:
        settlements.settle(taken, disposition, cause)


async def _store(
    transaction: Transaction, acks: list[AckRequest], parts: ClientParts, sender: Sender
) -> None:
    messages = transaction.buffer.messages
    if not (messages or acks or transaction.schedules):
        return
    publisher = await sender.publisher()
    if messages:
        await sender.progress.wait()
        if not publisher.has_room:
            await publisher.room()
    api = parts.api.transactions
    if transaction.schedules:
        session = api.new_creating_session()
        pending = parts.api.schedules.pending(session)
        async with pending.committing(transaction.schedules, parts.patiently):
            await api.commit_buffered(publisher, messages, acks, parts.new_context(), session)
    else:
        await api.commit_buffered(publisher, messages, acks, parts.new_context())


def _failed(refused: RequestRefused) -> DestinationError:
    problem = Problem.ROLLED_BACK if refused.error.outcome_known else Problem.OUTCOME_UNKNOWN
    return DestinationError(problem, error_of(refused).text, refused)
