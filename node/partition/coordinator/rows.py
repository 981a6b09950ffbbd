"""Defines the limits of transactions, and the changes to a row that all commands share.

A row belongs to one transactional id or session, and holds its latest transaction. That is OPEN,
then COMMITTING or ABORTING until all its participants (partitions) know the outcome, and then
COMMITTED or ABORTED. A delegated transaction commits with one log entry, so its partitions
decide the outcome. Only a native client's transaction has the field `client`; Kafka's do not.

A reply has a verdict: DONE, RUN the step, WAIT and ask again, or ask again with a spare producer id
(NEEDS_ID).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from node.v1 import transactions_pb2 as own
from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import transactions_pb2 as pb

# All replicas must apply the same limits, so these belong to the machine version.
ROWS_MAX = 100_000  # of one coordinator
UNFINISHED_MAX = 2_000  # of one coordinator
# One principal gets half of each, so that it cannot lock the others out.
OWN_ROWS_MAX = ROWS_MAX // 2
OWN_UNFINISHED_MAX = UNFINISHED_MAX // 2
PARTICIPANTS_MAX = 10_000
TRANSACTION_BYTES_MAX = 1 << 30
STEPS_MAX = 10_000
# An idle row is forgotten after these times. From CROWDED_ROWS rows on, ids are forgotten sooner.
SESSION_IDLE_MS = 600_000
ID_IDLE_MS = 7 * 86_400_000
CROWDED_ID_IDLE_MS = 3_600_000
CROWDED_ROWS = OWN_ROWS_MAX * 9 // 10
# Kafka's epochs have 15 bits. The last value is kept for an abort, which cannot wait for a new id.
EPOCH_MAX = 32_766
COMMITS_KEPT = 8  # A row remembers the last commit of so many epochs, to answer late repeats.

State = pb.TransactionState
EMPTY = pb.TRANSACTION_STATE_EMPTY
OPEN = pb.TRANSACTION_STATE_OPEN
COMMITTING = pb.TRANSACTION_STATE_COMMITTING
ABORTING = pb.TRANSACTION_STATE_ABORTING
COMMITTED = pb.TRANSACTION_STATE_COMMITTED
ABORTED = pb.TRANSACTION_STATE_ABORTED
ENDING = (COMMITTING, ABORTING)
UNFINISHED = (OPEN, *ENDING)
COMMITS = (COMMITTING, COMMITTED)
ABORTS = (ABORTING, ABORTED)

DONE = own.COORDINATOR_VERDICT_UNSPECIFIED
RUN = own.COORDINATOR_VERDICT_RUN
WAIT = own.COORDINATOR_VERDICT_WAIT
NEEDS_ID = own.COORDINATOR_VERDICT_NEEDS_ID


@dataclass(frozen=True, slots=True)
class Circumstances:
    """Holds all that a command may know besides its row. `own` counts are of its principal."""

    log_time_ms: int
    wall_time_ms: int
    next_number: int  # for a transaction that begins now
    free_producer_id: int  # 0 if there is none
    row_count: int
    unfinished_count: int
    own_row_count: int
    own_unfinished_count: int
    holds_commits: bool  # Commits must wait, because a backup is under way.


class Refusal(Exception):
    """Ends a command with an error. Changes that it has made to its row are kept."""

    def __init__(self, reason: errors.Reason, message: str, *, limit: errors.Limit | None = None):
        super().__init__(message)
        self.error = errors.Error(reason=reason, message=message, limit=limit)


def session_key(principal: str, session: str) -> str:
    return f"~{principal}~{session}"  # It sorts after every namespace.


def is_session(key: str) -> bool:
    return key.startswith("~")


def transaction_id(producer_id: int, number: int) -> str:
    """Returns the public name of a transaction, which is empty if it never began."""
    return f"{producer_id}-{number}" if producer_id else ""


def is_idle(row: own.CoordinatorRow, now: Circumstances) -> bool:
    """Returns whether the row may be forgotten."""
    idle_ms = ID_IDLE_MS if now.row_count < CROWDED_ROWS else CROWDED_ID_IDLE_MS
    if is_session(row.key):
        idle_ms = SESSION_IDLE_MS
    return row.transaction.state not in UNFINISHED and now.log_time_ms - row.changed_ms >= idle_ms


def is_undecided(transaction: own.CoordinatedTransaction) -> bool:
    """Returns whether it may still commit. A delegated commit may win against a logged abort."""
    return transaction.state == OPEN or (transaction.is_delegated and transaction.state == ABORTING)


def over_limit(name: str, value: int, text: str) -> Refusal:
    return Refusal(errors.REASON_QUOTA, text, limit=errors.Limit(name=name, value=value))


def create(row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances) -> None:
    """Fills in the row of a new transactional id or session. Raises Refusal at a limit."""
    for count, limit in (now.row_count, ROWS_MAX), (now.own_row_count, OWN_ROWS_MAX):
        if count >= limit:
            text = f"the coordinator has {limit} transactional ids and sessions: reuse them"
            raise over_limit("transactional_ids_per_coordinator", limit, text)
    row.key = command.key
    row.owner = command.principal


def check_room(now: Circumstances) -> None:
    """Raises Refusal unless another transaction may begin."""
    for count, limit in (
        (now.unfinished_count, UNFINISHED_MAX),
        (now.own_unfinished_count, OWN_UNFINISHED_MAX),
    ):
        if count >= limit:
            text = f"the coordinator has {limit} open transactions, the maximum"
            raise over_limit("open_transactions_per_coordinator", limit, text)


def begin(row: own.CoordinatorRow, producer_id: int, timeout_ms: int, now: Circumstances) -> None:
    row.is_unused = False
    transaction = own.CoordinatedTransaction(
        producer_id=producer_id,
        number=now.next_number,
        started_ms=now.wall_time_ms,
        state=OPEN,
        deadline_ms=now.log_time_ms + timeout_ms,
        timeout_ms=timeout_ms,
    )
    row.transaction.CopyFrom(transaction)


def note_inputs(transaction: own.CoordinatedTransaction, group_ids: Iterable[int]) -> None:
    """Marks participants in which the transaction consumes records."""
    transaction.inputs[:] = sorted({*transaction.inputs, *group_ids})


def enlist(transaction: own.CoordinatedTransaction, group_ids: Iterable[int]) -> None:
    """Adds partitions, given by their Raft groups, to the participants."""
    joined = dict.fromkeys((*transaction.participants, *group_ids))
    if len(joined) > PARTICIPANTS_MAX:
        text = f"a transaction may involve {PARTICIPANTS_MAX} partitions"
        raise over_limit("partitions_per_transaction", PARTICIPANTS_MAX, text)
    transaction.participants[:] = joined


def commit(row: own.CoordinatorRow) -> None:
    transaction = row.transaction
    transaction.state = COMMITTING if transaction.participants else COMMITTED
    transaction.running_attempt = 0
    if transaction.HasField("client"):  # The commit replaces any earlier one of the same epoch.
        if row.commits and row.commits[-1].producer == transaction.client.producer:
            del row.commits[-1]
        row.commits.append(transaction.client)
        del row.commits[:-COMMITS_KEPT]


def abort(row: own.CoordinatorRow, cause: errors.Reason, message: str) -> None:
    transaction = row.transaction
    transaction.state = ABORTING if transaction.participants else ABORTED
    transaction.abort_cause = cause
    transaction.abort_message = message
    transaction.running_attempt = 0


def interrupt(row: own.CoordinatorRow, cause: errors.Reason, message: str) -> None:
    """Aborts a transaction without its producer's knowledge.

    A Kafka producer does not number its transactions. Unless its epoch ends, its next write begins
    another transaction, and its commit succeeds for only a part of its records.
    """
    abort(row, cause, message)
    if not row.transaction.HasField("client"):
        row.previous.CopyFrom(row.producer)
        row.change = own.EPOCH_CHANGE_INTERRUPTED
        row.producer.epoch += 1


def abort_if_late(row: own.CoordinatorRow, now: Circumstances) -> None:
    transaction = row.transaction
    if transaction.state == OPEN and now.log_time_ms >= transaction.deadline_ms:
        text = f"it was open for longer than its timeout of {transaction.timeout_ms} ms"
        interrupt(row, errors.REASON_TRANSACTION_TIMED_OUT, text)


def finish(row: own.CoordinatorRow, report: own.FinishTransaction) -> None:
    """Applies the report that all participants have ended the transaction."""
    transaction = row.transaction
    if transaction.number != report.number or transaction.state not in UNFINISHED:
        return
    if transaction.is_delegated and report.is_committed:  # The partition overrules an abort.
        transaction.abort_cause = errors.REASON_UNSPECIFIED
        transaction.abort_message = ""
        transaction.steps = 1
        commit(row)
    if transaction.state in ENDING:
        transaction.state = COMMITTED if transaction.state == COMMITTING else ABORTED
        del transaction.participants[:]
        del transaction.inputs[:]


def aborted(transaction: own.CoordinatedTransaction) -> errors.Error:
    """Returns the error that reports a logged abort."""
    return errors.Error(
        reason=errors.REASON_TRANSACTION_ABORTED,
        message=f"the transaction was aborted: {transaction.abort_message}",
        cause=transaction.abort_cause,
    )


def reply(row: own.CoordinatorRow, verdict: own.CoordinatorVerdict = DONE) -> own.CoordinatorReply:
    """Describes the row's transaction, without its participants, which may be thousands."""
    answer = own.CoordinatorReply(
        verdict=verdict, transaction=row.transaction, producer=row.producer
    )
    del answer.transaction.participants[:]
    del answer.transaction.inputs[:]
    return answer
