"""Finds out whether the transaction that is creating a schedule has committed.

Such a schedule is stored before the commit, as a pending one that names the transaction's session.
The coordinator keeps that session while any schedule names it, so any node can finish the work.
"""

from __future__ import annotations

from node.base.rpc.call import Deadline
from node.messaging.transactions.coordinators import Caller
from node.messaging.transactions.service import TransactionService
from node.partition.coordinator import rows
from node.v1.transactions_pb2 import FindRowsRequest
from quorumq.v1 import transactions_pb2 as pb

# The committing node has this long to conclude its schedules before the timer checks them.
GRACE_MS = 1_000
# A commit must begin this soon after its first schedule, or the timer aborts it. This is less than
# the time for which a coordinator remembers an abort.
PENDING_MS_MAX = 300_000


async def outcome_of(
    transactions: TransactionService, session_key: str, deadline: Deadline, *, aborts: bool
) -> bool | None:
    """Returns whether the session's only transaction has committed, or None if it still may.

    With `aborts`, one that is undecided or has not begun is aborted. Raises RequestRefused.
    """
    if aborts:
        step = pb.TransactRequest(number=1, end=pb.TRANSACTION_END_ABORT)
        response = await transactions.steps.transact(Caller(session_key), step, (), deadline)
        return response.state in rows.COMMITS
    query = FindRowsRequest(key=session_key, includes_idle=True)
    found, _ = await transactions.inspector.find(query, deadline)
    if not found:
        return None
    transaction = found[0].row.transaction
    if rows.is_undecided(transaction):
        return None
    return transaction.state in rows.COMMITS
