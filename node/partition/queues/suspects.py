"""Decides which records are charged with a failed attempt when their consumer is lost.

A consumer that dies holding many records does not reveal which one killed it. Charging all of them
would dead-letter the whole window. They become suspects instead: the leader leases each one to a
consumer that holds nothing else, so that the next loss identifies the record.
"""

from __future__ import annotations

from dataclasses import replace

from node.partition.queues.rows import History

# Isolation costs a round trip per record, and most losses are not caused by a record. A larger
# window is therefore redelivered normally once before its records become suspects.
SUSPECTS_AT_FIRST_LOSS_MAX = 256


def after_loss(
    history: History, *, held_records: int, is_alone: bool, has_limit: bool
) -> tuple[History, bool]:
    """Returns the new history of a lost consumer's lease, and whether the attempt has failed.

    `held_records` counts the consumer's records in this partition. `is_alone` means that it is
    known to have held no other record in any partition. `has_limit` refers to failed attempts.
    """
    if history.is_suspect or (is_alone and has_limit):
        return replace(history, was_lost=True, is_suspect=True), True
    is_suspect = history.was_lost or (has_limit and held_records <= SUSPECTS_AT_FIRST_LOSS_MAX)
    # Without a limit, a charge cannot dead-letter an innocent record.
    return replace(history, was_lost=True, is_suspect=is_suspect), not has_limit
