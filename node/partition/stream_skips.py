"""Applies the failures of a stream's records, and moves its position past those that are skipped.

Nothing here depends on whether a record is still stored, except the accounts. A standby relies on
that when it defers removals (mirrors/undoing.py).
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain, islice, takewhile

from node.partition import commands as c
from node.partition.accounts.account import NO_REMOVALS, Cause
from node.partition.accounts.balance import stable_position
from node.partition.accounts.removals import count_skipped, count_stream_move
from node.partition.partition import Partition
from node.partition.positions import Position
from node.partition.stream_failures import StreamFailures
from node.v1.stream_failures_pb2 import FailuresChange


def change_failures(machine: Partition, command: c.ChangeStreamFailures) -> c.Reply:
    subscription_id = command.subscription_id
    change = FailuresChange.FromString(command.data)
    stored = machine.positions.get(subscription_id)
    if stored is None:
        text = "the partition does not know the subscription"
        return c.CommandRefused(c.Reason.BAD_REQUEST, text)
    if change.failures and change.generation != stored.generation:
        text = f"generation {change.generation} is not the present one, {stored.generation}"
        return c.CommandRefused(c.Reason.STALE_GENERATION, text)
    changed = machine.failures.of(subscription_id).changed(change, machine.wall_time_ms)
    machine.failures.put(subscription_id, changed.from_position(stored.position))
    pass_skipped(machine, subscription_id)
    return c.Noted()


def follow_commit(
    machine: Partition, commit: c.PositionCommit, result: c.PositionCommitted
) -> c.PositionCommitted:
    """Returns the position after a commit, which may have reached skipped records. A seek or a
    purge forgets all failures instead."""
    subscription_id = commit.subscription_id
    failures = machine.failures.of(subscription_id)
    if not (failures.failing or failures.skipped):
        return result
    if commit.cause:
        machine.failures.put(subscription_id, failures.without_rows())
        return result
    pass_skipped(machine, subscription_id)
    stored = machine.positions.get(subscription_id)
    assert stored is not None, f"{subscription_id} has committed and has no position"
    return c.PositionCommitted(stored.position)


def pass_skipped(machine: Partition, subscription_id: str) -> None:
    """Moves the position past the skipped records at it, and removes the rows below it."""
    failures = machine.failures.of(subscription_id)
    stored = machine.positions.get(subscription_id)
    if stored is None:
        return
    position = stored.position
    # The commit of an open transaction would move the position back. Its end calls this again.
    if position in failures.skipped and not machine.positions.is_staged(subscription_id):
        while position in failures.skipped:
            position += 1
        machine.positions.advance(subscription_id, position)
    if not _has_rows_below(failures, position):
        return
    for offset in takewhile(lambda offset: offset < position, failures.skipped):
        count_skipped(machine, subscription_id, offset, failures.skipped[offset])
        if offset < stored.position:  # The commit that passed it has counted it as acknowledged.
            machine.queues.context.counts.acknowledged_records -= 1
    machine.failures.put(subscription_id, failures.from_position(position))


def undo_commits(machine: Partition, subscription_id: str, former: Position) -> None:
    """Moves a position back. The cancelled and dead-lettered records that the account remembers
    are skipped again."""
    before = stable_position(machine, subscription_id)
    account = machine.account_of(subscription_id)
    history = NO_REMOVALS if account is None else account.history
    if not machine.positions.move_back(subscription_id, former):
        return
    count_stream_move(machine, subscription_id, before)
    skipped = {
        offset: removed.cause
        for removed in history.removals
        if removed.is_dead_letter or removed.cause is Cause.CANCELLATION
        for offset in range(max(removed.first, former.position), removed.end)
    }
    if skipped:
        failures = machine.failures.of(subscription_id)
        failures = replace(failures, skipped=failures.skipped | skipped)
        machine.failures.put(subscription_id, failures.from_position(former.position))
        pass_skipped(machine, subscription_id)


def _has_rows_below(failures: StreamFailures, position: int) -> bool:
    firsts = chain(islice(failures.failing, 1), islice(failures.skipped, 1))
    return any(offset < position for offset in firsts)
