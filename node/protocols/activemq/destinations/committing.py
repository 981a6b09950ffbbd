"""Commits a buffered transaction as one transaction of the broker."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

from node.api.queues.consuming import Disposition
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.errors import DestinationError, Problem, error_of
from node.protocols.activemq.destinations.feeds import Feed, Taken
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.sending import Sender
from node.protocols.activemq.destinations.settling import Settlements
from node.protocols.activemq.destinations.transactions import Transaction
from quorumq.v1.messaging_pb2 import AckRequest

_ENLISTED_AT_ONCE = 5_000


async def commit(
    transaction: Transaction, parts: ClientParts, sender: Sender, settlements: Settlements
) -> None:
    """Raises DestinationError, after returning the transaction's inputs to their queues."""
    try:
        if (failure := transaction.failure) is not None:
            raise DestinationError(Problem.ROLLED_BACK, failure.text, failure.refusal)
        afterwards = await _commit_atomically(transaction, parts, sender)
    except BaseException as error:
        # This is safe even if the outcome is unknown: a release does not affect a prepared
        # record, and one that arrives first makes the transaction abort.
        for held in transaction.settlements:
            settlements.settle(held.taken, Disposition.REQUEUE)
        if isinstance(error, RequestRefused):
            raise _failed(error) from None
        raise
    finally:
        messages = transaction.buffer.clear()
    parts.new_context().client.published += len(messages)
    for taken, disposition, cause in afterwards:
        settlements.settle(taken, disposition, cause)


async def _commit_atomically(
    transaction: Transaction, parts: ClientParts, sender: Sender
) -> list[tuple[Taken, Disposition, str]]:
    """Returns the settlements that remain to be made."""
    groups: dict[tuple[Feed, Disposition, str], Taken] = {}
    for held in transaction.settlements:
        for one in held.taken:
            groups.setdefault((one[1].feed, held.disposition, held.cause), []).append(one)
    acks: list[AckRequest] = []
    afterwards = []
    with ExitStack() as enlisted:
        for (feed, disposition, cause), taken in groups.items():
            for first in range(0, len(taken), _ENLISTED_AT_ONCE):
                if first:
                    await asyncio.sleep(0)
                part, request = taken[first : first + _ENLISTED_AT_ONCE], None
                if disposition is Disposition.ACKNOWLEDGE or not feed.drops_rejected:
                    receipts = [delivered.receipt for _, delivered in part]
                    request = enlisted.enter_context(feed.source.enlist(receipts, disposition))
                if request is not None:
                    acks.append(_with_cause(request, cause))
                afterwards.append(
                    (part, disposition if request is None else Disposition.COMMITTED, cause)
                )
        await _store(transaction, acks, parts, sender)
    return afterwards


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
    if transaction.schedules:
        session = parts.api.transactions.new_creating_session()
        pending = parts.api.schedules.pending(session)
        async with pending.committing(transaction.schedules, parts.patiently):
            context = parts.new_context()
            await parts.api.transactions.commit_buffered(
                publisher, messages, acks, context, session
            )
    elif acks or not publisher.is_atomic(messages):
        await parts.api.transactions.commit_buffered(publisher, messages, acks, parts.new_context())
    elif (refused := (await publisher.store(messages))[0]) is not None:
        raise refused


def _with_cause(request: AckRequest, cause: str) -> AckRequest:
    for settlement in request.settlements if cause else ():
        if settlement.HasField("dead_letter"):
            settlement.dead_letter.reason = cause
    return request


def _failed(refused: RequestRefused) -> DestinationError:
    problem = Problem.ROLLED_BACK if refused.error.outcome_known else Problem.OUTCOME_UNKNOWN
    return DestinationError(problem, error_of(refused).text, refused)
