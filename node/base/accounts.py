"""Converts and sums the accounts of queues and subscriptions, as the API reports them.

An account counts the messages that were received and what became of them: acknowledged, waiting,
in flight, removed or dead-lettered. Messages that no count explains are `unaccounted`.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.partition.accounts.account import Cause, Totals
from node.partition.accounts.balance import Balance
from quorumq.v1.admin_pb2 import SubscriptionPartition
from quorumq.v1.queues_pb2 import MessageAccount, QueueInfo, RemovalCause

_SUMS = ("received", "acknowledged", "waiting", "in_flight", "replayed", "filtered", "unaccounted")


def account_message(balance: Balance | None) -> MessageAccount | None:
    if balance is None:
        return None
    counts = {name: getattr(balance, name) for name in _SUMS}
    counts["unaccounted"] = abs(balance.unaccounted)  # Errors must not cancel out in a sum.
    account = MessageAccount(since_ms=balance.since_ms, began_late=balance.began_late, **counts)
    _add_totals(account, balance.totals)
    if balance.waiting_letters:
        account.waiting_dead_letters = balance.waiting_letters
        account.dead_letter_wait_reason = balance.wait_reason
    if balance.kept_letters:
        account.kept_dead_letters = balance.kept_letters
    return account


def total_account(parts: Sequence[QueueInfo | SubscriptionPartition]) -> MessageAccount | None:
    """Sums the accounts. Returns None if one is missing, since a partial sum would mislead."""
    accounts = [part.account for part in parts if part.HasField("account")]
    if not accounts or len(accounts) < len(parts):
        return None
    if len(accounts) == 1:
        return accounts[0]
    total = MessageAccount()
    for name in _SUMS:
        setattr(total, name, sum(getattr(one, name) for one in accounts))
    late_ms = [one.since_ms for one in accounts if one.began_late]
    total.began_late = bool(late_ms)
    total.since_ms = max(late_ms) if late_ms else min(one.since_ms for one in accounts)
    # Maps (cause, is_dead_letter) to the number of messages and the time of the last.
    totals: dict[tuple[Cause, bool], tuple[int, int]] = {}
    for account in accounts:
        if account.waiting_dead_letters:
            total.waiting_dead_letters += account.waiting_dead_letters
            total.dead_letter_wait_reason = account.dead_letter_wait_reason
        if account.kept_dead_letters:
            total.kept_dead_letters += account.kept_dead_letters
        for is_dead_letter, counts in ((False, account.removals), (True, account.dead_letters)):
            for count in counts:
                key = Cause(count.cause), is_dead_letter
                messages, at_ms = totals.get(key, (0, 0))
                totals[key] = messages + count.messages, max(at_ms, count.last_at_ms)
    _add_totals(total, totals)
    return total


def _add_totals(account: MessageAccount, totals: Totals) -> None:
    for (cause, is_dead_letter), (messages, at_ms) in sorted(totals.items()):
        counts = account.dead_letters if is_dead_letter else account.removals
        counts.add(cause=RemovalCause.Name(cause), messages=messages, last_at_ms=at_ms)
        if is_dead_letter:
            account.dead_lettered += messages
        else:
            account.removed += messages
