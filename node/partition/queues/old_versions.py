"""Keeps the queue rules that apply only under old machine versions.

A cluster runs under them until all its nodes are upgraded, and old logs are replayed under them.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from cluster import features
from node.partition.commands import DEAD_LETTERS_MAX
from node.partition.queues.turn import QueueTurn

DEAD_LETTER_RETRY_MS = 60_000

# The fields of a turn that are ignored before a machine version.
_TURN_FIELDS_SINCE = {
    "extended_ranges": features.RECORD_DEADLINES,
    "settles_waiting": features.LEASE_OPTIONS,
    "counts_every_delivery": features.LEASE_OPTIONS,
    "lease_total_ms_max": features.LEASE_OPTIONS,
    "undelivered": features.LEASE_OPTIONS,
    "evicted": features.DECLARED_QUEUES,
    "presence": features.DECLARED_QUEUES,
    "had_consumer": features.DECLARED_QUEUES,
    "purged_below": features.DECLARED_QUEUES,
    "reclaimed": features.RECLAIM,
    "interrupted": features.INTERRUPTED_DELIVERIES,
    "grant_terms": features.GRANT_TERMS,
    "expiry_delays_ms": features.POLICIES,
    "waiting_letters": features.DEAD_LETTER_OUTCOMES,
    "letter_route": features.DEAD_LETTER_OUTCOMES,
    "letter_series_from": features.OWED_LETTERS,
    "letter_copies": features.OWED_LETTERS,
    "dropped_parts": features.SHARED_EXPIRIES,
}
ALL_TURN_FIELDS_SINCE = max(_TURN_FIELDS_SINCE.values())
_EMPTY_TURN = QueueTurn(0)


def without_newer_fields(turn: QueueTurn, machine_version: int) -> QueueTurn:
    """Returns the turn with default values in the fields that this version ignores."""
    for name in _newer_fields(machine_version):
        if getattr(turn, name):
            turn = replace(turn, **{name: getattr(_EMPTY_TURN, name)})
    return turn


@cache
def _newer_fields(machine_version: int) -> list[str]:
    return [name for name, since in _TURN_FIELDS_SINCE.items() if machine_version < since]


def retries_dead_letters(pending_records: int, machine_version: int) -> bool:
    """Returns whether a record that is given up is instead requeued for DEAD_LETTER_RETRY_MS."""
    return machine_version < features.FINAL_DEAD_LETTERS and pending_records >= DEAD_LETTERS_MAX
