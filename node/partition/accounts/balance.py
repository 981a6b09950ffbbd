"""Starts accounts, and compares them with the log and with what their subscriptions hold.

An *account* counts where the records of one subscription have gone. Its *balance* holds if every
received record is acknowledged, waiting, in flight or removed for a known cause. An account is
*late* if it began after its subscription.
"""

from __future__ import annotations

from typing import NamedTuple

from node.partition.accounts.account import NO_REMOVALS, Account, RemovalHistory, Totals
from node.partition.partition import Partition
from node.partition.queues.queue import Queue

NO_TARGET = "the queue has no dead-letter target for them"


class Balance(NamedTuple):
    """Holds the terms of quorumq.v1.MessageAccount. None of them is derived from the others."""

    since_ms: int
    received: int
    acknowledged: int
    waiting: int
    in_flight: int
    totals: Totals
    began_late: bool = False
    replayed: int = 0
    filtered: int = 0
    waiting_letters: int = 0
    kept_letters: int = 0
    wait_reason: str = ""

    @property
    def unaccounted(self) -> int:
        gone = sum(records for records, _ in self.totals.values())
        return self.received - self.acknowledged - self.waiting - self.in_flight - gone

    def with_arrivals(self, records: int) -> Balance:
        return self._replace(received=self.received + records, waiting=self.waiting + records)


def balance_of(machine: Partition, subscription_id: str) -> Balance | None:
    """Returns None if the subscription has no account in this partition."""
    if (account := machine.account_of(subscription_id)) is None:
        return None
    acknowledged = account.acknowledged
    filtered = account.filtered
    waiting_letters = 0
    kept_letters = 0
    wait_reason = ""
    if (queue := machine.queues.get(subscription_id)) is not None:
        waiting = queue.backlog_records(machine.stable_offset)
        in_flight = in_flight_records(machine, queue)
        kept_letters = queue.kept_records
        if queue.kept_letters:
            waiting_letters = queue.kept_letters.records
            wait_reason = NO_TARGET
        if queue.dead_letters and queue.dead_letters.wait_reason:
            waiting_letters = queue.dead_letter_records
            wait_reason = queue.dead_letters.wait_reason
            if queue.is_backpressured:
                wait_reason += ", and they are so many that deliveries have paused"
    else:  # a stream subscription
        position = stable_position(machine, subscription_id)
        acknowledged += machine.count_records(account.counted_below, position)
        waiting = stream_backlog(machine, position)
        filtered += machine.count_records(position) - waiting  # These are addressed to queues.
        in_flight = 0
    return Balance(
        since_ms=account.since_ms,
        received=machine.arrived_records - account.arrived_before + account.replayed - filtered,
        acknowledged=acknowledged,
        waiting=waiting,
        in_flight=in_flight,
        totals=account.totals or {},
        began_late=account.began_late,
        replayed=account.replayed,
        filtered=filtered,
        waiting_letters=waiting_letters,
        kept_letters=kept_letters,
        wait_reason=wait_reason,
    )


def stream_backlog(machine: Partition, position: int) -> int:
    """Counts the records from a stream's position on, without the latest range that was redriven
    to a queue. The machine does not remember earlier such ranges."""
    returned = machine.redrives.last_returned
    records = machine.count_records(position)
    if position < returned.stop:
        end = min(returned.stop, machine.stable_offset)
        records -= machine.count_records(max(position, returned.start), end)
    return records


def in_flight_records(machine: Partition, queue: Queue) -> int:
    return queue.leased_records + queue.dead_letter_records + machine.mqtt.unsettled_records(queue)


def remaining_records(machine: Partition, queue: Queue) -> int:
    """Returns the number of records that wait in the queue or are in flight."""
    return queue.backlog_records(machine.stable_offset) + in_flight_records(machine, queue)


def stable_position(machine: Partition, subscription_id: str) -> int:
    """Returns a stream's position, unless it is beyond records that may still be aborted."""
    committed = machine.positions.get(subscription_id)
    return 0 if committed is None else min(committed.position, machine.stable_offset)


def start_queue_account(machine: Partition, queue: Queue, *, is_late: bool = False) -> None:
    """Starts counting, with the queue's present records as the received ones."""
    if machine.has_accounts:
        untouched_from = max(queue.cursor, max(queue.cancelled, default=-1) + 1)
        records = remaining_records(machine, queue)
        queue.account = _new_account(machine, records, untouched_from, is_late)
        queue.has_changed = True


def start_stream_account(
    machine: Partition, subscription_id: str, *, is_late: bool = False
) -> None:
    """Starts the account of a stream that has a position and no account yet."""
    if not machine.has_accounts or machine.accounts.get(subscription_id) is not None:
        return
    if machine.positions.get(subscription_id) is not None:
        position = max(stable_position(machine, subscription_id), machine.first_offset)
        account = _new_account(machine, machine.count_records(position), position, is_late)
        account.counted_below = position
        machine.accounts.put(subscription_id, account)


def start_missing_accounts(machine: Partition) -> None:
    """Starts the accounts of subscriptions that an upgrade, a restore or a salvage has found."""
    is_late = machine.next_offset > 0
    for queue in machine.queues:
        if queue.account is None:
            start_queue_account(machine, queue, is_late=is_late)
    for subscription_id in machine.positions.ids():
        start_stream_account(machine, subscription_id, is_late=is_late)


def activate_accounts(machine: Partition) -> None:
    """Adapts a state from below the machine version of accounts."""
    machine.accounts.deletions = _history_from(machine, machine.first_offset)
    start_missing_accounts(machine)


def _new_account(machine: Partition, records: int, untouched_from: int, is_late: bool) -> Account:
    """Returns an account that has received `records`. Its subscription has not yet delivered or
    removed any record from the offset `untouched_from` on."""
    history = _history_from(machine, untouched_from)
    arrived_before = machine.arrived_records - records
    return Account(machine.wall_time_ms, is_late, arrived_before, history=history)


def _history_from(machine: Partition, offset: int) -> RemovalHistory:
    """Returns an empty history, which makes no claim about records that are gone already."""
    if machine.count_records(offset) < machine.stable_offset - offset:
        offset = machine.stable_offset
    return RemovalHistory(offset) if offset else NO_REMOVALS
