"""Explains why a record has left its partition or a subscription.

Accounts remember recent removals as ranges of offsets with one cause. For an older record, the text
lists the possible causes.
"""

from __future__ import annotations

from datetime import UTC, datetime

from node.partition.accounts.account import Account, Cause, RemovedRange
from node.partition.partition import Partition
from quorumq.v1 import admin_pb2 as pb

_DELETERS = {
    Cause.LENGTH_LIMIT: "the MAXLEN of a Redis command",
    Cause.PURGE: "a purge",
    Cause.CANCELLATION: "a Redis client",
    Cause.DAMAGE: "a salvage, which could not read it,",
    Cause.REDRIVE: "a redrive",
}
_CIRCUMSTANCES = {
    Cause.UNSPECIFIED: "after it was given up",
    Cause.TTL: "on expiry of its TTL",
    Cause.LENGTH_LIMIT: "at the length limit",
    Cause.DELIVERY_LIMIT: "at the delivery limit",
    Cause.REJECTION: "after a consumer rejected it",
    Cause.RETENTION: "by retention",
    Cause.PURGE: "by a purge",
    Cause.SEEK: "by a seek",
    Cause.CANCELLATION: "by a cancellation",
    Cause.DAMAGE: "because of damage to a disk",
    Cause.COMPACTION: "by compaction",
    Cause.REDRIVE: "by a move or a redrive",
}


def deleter_of(machine: Partition, offset: int) -> str:
    """Returns the words that follow "The record was deleted by"."""
    deletions = machine.accounts.deletions
    if (removed := deletions.find(offset)) is not None:
        return f"{_DELETERS[removed.cause]} {_when(removed)}"
    is_known = machine.has_accounts and offset >= deletions.complete_from
    causes = ["retention"]
    if machine.compacted.bits(offset, 1):
        causes = ["compaction"] if machine.has_erased or not machine.compacted.expiries else []
        if machine.may_have_expired_singly:
            causes.append("retention")
        if machine.transactions.removals:
            causes.append("the abort of its transaction")
    elif not is_known:
        causes += ["a purge", "a redrive"] if machine.redrives.is_used else ["a purge"]
    if not is_known and machine.entries.writers:
        causes.append("a Redis client")
    return alternatives(causes)


def explain_removal(delivery: pb.DeliveryTrace, account: Account | None) -> RemovedRange | None:
    """Adds the cause for which the subscription has lost the record, if that is remembered."""
    removed = None if account is None else account.history.find(delivery.offset)
    if removed is not None:
        set_cause(delivery, removed.cause)
        delivery.notes.append(
            f"It was {outcome(removed.cause, removed.is_dead_letter)}, {_when(removed)}."
        )
    return removed


def set_cause(delivery: pb.DeliveryTrace, cause: Cause) -> None:
    delivery.MergeFrom(pb.DeliveryTrace(removal_cause=f"REMOVAL_CAUSE_{cause.name}"))


def is_covered(account: Account | None, offset: int) -> bool:
    """Returns whether the account would remember a removal of the record."""
    return account is not None and offset >= account.history.complete_from


def outcome(cause: Cause, is_dead_letter: bool) -> str:
    verb = "dead-lettered" if is_dead_letter else "dropped"
    return f"{'taken' if cause is Cause.REDRIVE else verb} {_CIRCUMSTANCES[cause]}"


def alternatives(words: list[str]) -> str:
    return words[0] if len(words) == 1 else f"{', '.join(words[:-1])} or {words[-1]}"


def _when(removed: RemovedRange) -> str:
    first, last = (
        f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
        for at_ms in (removed.first_at_ms, removed.last_at_ms)
    )
    return f"at {last}" if first == last else f"between {first} and {last}"
