"""Applies the commands of producers that are identified by their epoch alone, as Kafka's are.

Each function modifies its row in place, and returns the reply or raises Refusal. The row of an
unknown transactional id has no `key`. A reply's verdict is DONE, WAIT (ask again later) or NEEDS_ID
(ask again with a new producer id). A transaction is ENDING while partitions learn the outcome.

`row.producer` is the current producer id and epoch. `row.previous` is the one before, and
`row.change` states why that ended, so that a repeated request is told from a fenced producer's.
"""

from __future__ import annotations

from node.partition.coordinator import rows
from node.partition.coordinator.rows import (
    ABORTS,
    COMMITS,
    ENDING,
    NEEDS_ID,
    OPEN,
    WAIT,
    Circumstances,
    Refusal,
    reply,
)
from node.v1 import transactions_pb2 as own
from quorumq.v1 import errors_pb2 as errors

# Why an epoch has ended, by whether its transaction committed.
_ENDED = {True: own.EPOCH_CHANGE_COMMITTED, False: own.EPOCH_CHANGE_ABORTED}


def open_id(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    """Begins a new epoch, as for InitProducerId. A command that names a producer renews that one,
    and any other takes the id over."""
    is_renewal = command.client.HasField("producer")
    if _is_repeated_opening(row, command, is_renewal):
        return reply(row, WAIT if row.transaction.state in ENDING else rows.DONE)
    if _needs_id(row, command):
        return reply(row, NEEDS_ID)
    if not row.key:
        rows.create(row, command, now)
    if row.transaction.state == OPEN:
        text = "a newer producer has opened its transactional id"
        rows.abort(row, errors.REASON_PRODUCER_FENCED, text)
    _raise_epoch(row, command, own.EPOCH_CHANGE_RENEWED if is_renewal else None)
    row.owner = command.principal or row.owner
    row.timeout_ms = command.open.timeout_ms
    row.opening_attempt = command.attempt
    row.is_unused = True
    return reply(row, WAIT if row.transaction.state in ENDING else rows.DONE)


def _is_repeated_opening(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, is_renewal: bool
) -> bool:
    """Returns whether the command has begun its epoch already. Refuses a fenced producer."""
    if not row.key:
        return False
    if row.opening_attempt == command.attempt:
        return True
    claimed = command.client.producer
    if not is_renewal or claimed == row.producer:
        return False
    if claimed != row.previous or not row.change:
        raise _fenced(row)
    return row.change == own.EPOCH_CHANGE_RENEWED


def join(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    """Adds partitions to the open transaction, and begins one if necessary."""
    if command.client.producer != row.producer or not row.key:
        return _outdated(row, command)
    transaction = row.transaction
    wanted = command.join.participants
    is_open = transaction.state == OPEN
    if is_open and transaction.HasField("client"):
        raise _not_open("the open transaction belongs to a native client")
    if command.join.only_verifies:
        if not is_open or not set(wanted) <= set(transaction.participants):
            raise _not_open("the partition was not added to an open transaction")
        return reply(row)
    if command.join.never_begins and not is_open:
        raise _not_open("the producer has no open transaction")
    if transaction.state in ENDING:
        return reply(row, WAIT)
    if not is_open:
        rows.check_room(now)
        rows.begin(row, row.producer.producer_id, row.timeout_ms, now)
    rows.enlist(row.transaction, wanted)
    if command.join.are_inputs:
        rows.note_inputs(row.transaction, wanted)
    return reply(row)


def decide(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, now: Circumstances
) -> own.CoordinatorReply:
    """Commits or aborts the open transaction, as for EndTxn. A repeat gets the same answer.

    With `raises_epoch`, as in Kafka's newer protocol, each end also begins a new epoch. Such an
    abort needs no open transaction, so a producer can recover by it from a timeout.
    """
    commits = command.decide.commit
    raises_epoch = command.decide.raises_epoch
    is_abort_with_new_epoch = raises_epoch and not commits
    producer = command.client.producer
    state = row.transaction.state
    if producer != row.producer or not row.key:
        # Flink repeats a commit from a new process, which may use an older protocol.
        is_previous = producer == row.previous
        if is_previous and row.change in _ENDED.values():
            if row.change != _ENDED[commits]:
                raise _not_open("the transaction has ended with the other outcome")
            return reply(row)
        is_interrupted = is_previous and row.change == own.EPOCH_CHANGE_INTERRUPTED
        if not (is_interrupted and is_abort_with_new_epoch):
            return _outdated(row, command)
    elif state == OPEN and row.transaction.HasField("client"):
        raise _not_open("the open transaction belongs to a native client")
    if state != OPEN and not is_abort_with_new_epoch:
        # `is_unused` means that the row's transaction is from before the id was last opened.
        is_repeat = not row.is_unused and state in (COMMITS if commits else ABORTS)
        if raises_epoch or not is_repeat:
            raise _not_open("the producer has no open transaction")
        return reply(row)
    if command.decide.number not in (0, row.transaction.number):  # 0 matches any transaction.
        raise Refusal(errors.REASON_OPERATION_CONFLICT, "another transaction is open")
    if commits and now.holds_commits:  # A backup is under way.
        return reply(row, WAIT)
    if raises_epoch and _needs_id(row, command):
        return reply(row, NEEDS_ID)
    if commits:
        rows.commit(row)
    elif state == OPEN:
        rows.abort(row, errors.REASON_UNSPECIFIED, "its producer aborted it")
    if raises_epoch:
        _raise_epoch(row, command, _ENDED[commits])
    return reply(row)


def _needs_id(row: own.CoordinatorRow, command: own.CoordinatorCommand) -> bool:
    """Returns whether the next epoch needs a new producer id, and the command has brought none."""
    return (not row.key or row.producer.epoch >= rows.EPOCH_MAX) and not command.spare_producer_id


def _raise_epoch(
    row: own.CoordinatorRow, command: own.CoordinatorCommand, change: own.EpochChange | None
) -> None:
    """Begins the next epoch. With a `change`, the old producer may still repeat its request."""
    row.ClearField("previous")
    row.change = change or own.EPOCH_CHANGE_UNSPECIFIED
    row.opening_attempt = 0
    if change:
        row.previous.CopyFrom(command.client.producer)
    if row.producer.producer_id and row.producer.epoch < rows.EPOCH_MAX:
        row.producer.epoch += 1
    else:
        row.producer.producer_id = command.spare_producer_id
        row.producer.epoch = 0


def _outdated(row: own.CoordinatorRow, command: own.CoordinatorCommand) -> own.CoordinatorReply:
    """Answers or refuses a command whose producer is not the row's current one."""
    producer = command.client.producer
    if producer == row.previous and row.change == own.EPOCH_CHANGE_INTERRUPTED:
        return own.CoordinatorReply(error=rows.aborted(row.transaction))
    known_ids = row.producer.producer_id, row.previous.producer_id
    if not row.key or producer.producer_id not in known_ids:
        text = f"the transactional id does not have the producer id {producer.producer_id}"
        raise Refusal(errors.REASON_PRODUCER_EXPIRED, text)
    raise _fenced(row)


def _fenced(row: own.CoordinatorRow) -> Refusal:
    text = f"the transactional id has the newer epoch {row.producer.epoch}"
    return Refusal(errors.REASON_PRODUCER_FENCED, text)


def _not_open(text: str) -> Refusal:
    return Refusal(errors.REASON_TRANSACTION_NOT_OPEN, text)
