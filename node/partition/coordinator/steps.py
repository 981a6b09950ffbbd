"""Applies the commands of native transactions, whose clients number transactions and steps.

Each function modifies its row in place, and returns the reply or raises Refusal. A reply without an
error describes the transaction that the command names, which need not be the row's latest.

A step is one request of the client. An attempt is one node's try at it: the node calls
`begin_step`, writes to the partitions, and calls `complete_step`. Only one attempt runs at a time.
`transaction.steps` counts the completed steps, and so is the number of the next one.

The row of an unknown transactional id or session has no `key`. rows.py defines the states, and the
verdicts of replies.
"""

from __future__ import annotations

from node.partition.coordinator import rows
from node.partition.coordinator.rows import (
    ABORTED,
    COMMITTED,
    ENDING,
    NEEDS_ID,
    OPEN,
    RUN,
    WAIT,
    Circumstances,
    Refusal,
    reply,
)
from node.v1 import transactions_pb2 as own
from quorumq.v1 import errors_pb2 as errors


def begin_step(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    """Replies RUN if this attempt may write the step's records, and otherwise WAIT or the
    outcome."""
    step = command.begin_step
    if not _is_latest(row, command):
        answer = _make_latest(row, command, now)
        if answer is not None:
            return answer
    transaction = row.transaction
    is_repeat = step.step < transaction.steps
    if transaction.state in rows.COMMITS and not is_repeat:
        raise Refusal(errors.REASON_TRANSACTION_NOT_OPEN, "an earlier step has committed it")
    if transaction.state == OPEN and step.commits and is_repeat:
        raise Refusal(errors.REASON_BAD_REQUEST, f"step {step.step} has run without a commit")
    if transaction.state != OPEN or is_repeat:
        return _outcome(row)
    if step.step > transaction.steps:
        rows.abort(row, errors.REASON_BAD_REQUEST, f"its step {transaction.steps} is missing")
        return _outcome(row)
    if transaction.running_attempt not in (0, command.attempt):
        return reply(row, WAIT)  # That attempt reports, or the leader finds it dead.
    if step.is_empty:
        return _complete(row, command, step.commits, now)
    try:
        _start_attempt(transaction, command, now)
    except Refusal as refusal:
        rows.abort(row, refusal.error.reason, refusal.error.message)
        return _outcome(row)
    return reply(row, RUN)


def complete_step(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    """Records that an attempt has written its step to all partitions."""
    if not _is_latest(row, command):
        return _past_outcome(row, command) or _forgotten()
    if row.transaction.running_attempt != command.attempt:
        return _outcome(row)
    return _complete(row, command, command.complete_step.commits, now)


def abort(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    """Aborts a transaction, even one that has not begun, since its first step may arrive later."""
    if not _is_latest(row, command):
        answer = _past_outcome(row, command) or _supersede(row)
        if answer is not None:
            return answer
        _open_transaction(row, command, producer_id=0, now=now)
    if row.transaction.state == OPEN:
        rows.abort(row, command.abort.cause, command.abort.message)
    return _outcome(row)


def await_outcome(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, _now: Circumstances
) -> own.CoordinatorReply:
    if not _is_latest(row, command):
        return _past_outcome(row, command) or _forgotten()
    return reply(row, WAIT if rows.is_undecided(row.transaction) else rows.DONE)


def _make_latest(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply | None:
    """Makes the command's transaction the row's latest, or returns why that is not possible."""
    step = command.begin_step
    answer = _past_outcome(row, command) or _supersede(row)
    if answer is not None:
        return answer
    if step.step and not row.key:  # The row has expired since the first step.
        if step.commits:
            return _forgotten()
        return _ended(ABORTED, errors.REASON_TRANSACTION_TIMED_OUT, "its session has expired")
    rows.check_room(now)
    producer_id = row.producer.producer_id or now.free_producer_id or command.spare_producer_id
    if not producer_id:
        return reply(row, NEEDS_ID)
    _open_transaction(row, command, producer_id, now)
    return None


def _open_transaction(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, producer_id: int, now: Circumstances
) -> None:
    if not row.key:
        rows.create(row, command, now)
    rows.begin(row, producer_id, command.begin_step.timeout_ms, now)
    row.transaction.client.CopyFrom(command.client)


def _start_attempt(
    transaction: own.CoordinatedTransaction, command: own.CoordinatorCommand, now: Circumstances
) -> None:
    """Marks the attempt as running, and adds the step's partitions. Raises Refusal at a limit."""
    step = command.begin_step
    if not transaction.running_attempt:
        if transaction.step_bytes + step.step_bytes > rows.TRANSACTION_BYTES_MAX:
            text = f"a transaction may have {rows.TRANSACTION_BYTES_MAX} bytes"
            raise Refusal(errors.REASON_QUOTA, text)
        transaction.step_bytes += step.step_bytes
        transaction.running_attempt = command.attempt
        transaction.running_since_ms = now.log_time_ms
        transaction.running_node_id = step.node_id
        transaction.is_delegated = step.is_delegated
    elif not set(step.participants) <= set(transaction.participants):
        # Its append was refused because the topic has grown, and is now divided.
        transaction.is_delegated = False
    rows.enlist(transaction, step.participants)
    rows.note_inputs(transaction, step.inputs)


def _complete(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, commits: bool, now: Circumstances
) -> own.CoordinatorReply:
    """Counts the step as completed. A commit waits while a backup holds commits back."""
    transaction = row.transaction
    if commits and now.holds_commits and (transaction.participants or command.always_obeys_holds):
        return reply(row, WAIT)
    transaction.steps += 1
    transaction.running_attempt = 0
    transaction.is_delegated = False
    if commits:
        rows.commit(row)
    elif transaction.steps >= rows.STEPS_MAX:
        rows.abort(row, errors.REASON_QUOTA, f"a transaction may have {rows.STEPS_MAX} steps")
    return _outcome(row)


def _is_latest(row: own.CoordinatorRow, command: own.CoordinatorCommand) -> bool:
    return row.transaction.HasField("client") and row.transaction.client == command.client


def _outcome(row: own.CoordinatorRow) -> own.CoordinatorReply:
    """Replies with the transaction's state, or WAIT if its partition may overrule an abort."""
    is_in_doubt = row.transaction.state != OPEN and rows.is_undecided(row.transaction)
    return reply(row, WAIT if is_in_doubt else rows.DONE)


def _supersede(row: own.CoordinatorRow) -> own.CoordinatorReply | None:
    """Makes a new transaction wait until the previous one has ended everywhere."""
    if row.transaction.state == OPEN:
        rows.interrupt(row, errors.REASON_UNSPECIFIED, "its client began another transaction")
    return reply(row, WAIT) if row.transaction.state in ENDING else None


def _past_outcome(
    row: own.CoordinatorRow, command: own.CoordinatorCommand
) -> own.CoordinatorReply | None:
    """Returns the outcome of a transaction that is not the latest, or None if it may begin."""
    client = command.client
    latest = row.transaction.client
    if not row.key:
        if rows.is_session(command.key):
            return None
        return _ended(ABORTED, errors.REASON_PRODUCER_EXPIRED, "its transactional id has expired")
    is_same_epoch = row.transaction.HasField("client") and latest.producer == client.producer
    is_fenced = client.producer != row.producer
    is_superseded = is_same_epoch and client.number < latest.number
    if not is_fenced and not is_superseded:
        return None
    last_committed = next(
        (commit.number for commit in row.commits if commit.producer == client.producer), 0
    )
    if client.number == last_committed:
        return _ended(COMMITTED)
    if client.number < last_committed:
        return _forgotten()
    if not is_fenced:
        return _ended(ABORTED, errors.REASON_UNSPECIFIED, "its client began another transaction")
    text = "a newer producer has opened its transactional id"
    is_history_full = len(row.commits) == rows.COMMITS_KEPT
    if not last_committed and is_history_full and _may_precede(client, row.commits[0]):
        raise Refusal(errors.REASON_PRODUCER_FENCED, text)  # Its commits are forgotten.
    return _ended(ABORTED, errors.REASON_PRODUCER_FENCED, text)


def _may_precede(one: own.ClientTransaction, other: own.ClientTransaction) -> bool:
    """Compares their epochs. Those of different producer ids have no known order."""
    first = one.producer
    second = other.producer
    return first.producer_id != second.producer_id or first.epoch < second.epoch


def _ended(
    state: rows.State, cause: errors.Reason = errors.REASON_UNSPECIFIED, message: str = ""
) -> own.CoordinatorReply:
    ended = own.CoordinatedTransaction(state=state, abort_cause=cause, abort_message=message)
    return own.CoordinatorReply(transaction=ended)


def _forgotten() -> own.CoordinatorReply:
    text = "the transaction has ended, and its outcome is not known any more"
    return own.CoordinatorReply(error=errors.Error(reason="REASON_OUTCOME_UNKNOWN", message=text))
