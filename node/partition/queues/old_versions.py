"""Keeps the queue rules that apply only under old machine versions.

Old logs are replayed under them, and a rolling upgrade keeps the latest ones until it ends.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from cluster import features
from node.partition.commands import DEAD_LETTERS_MAX
from node.partition.queues.update import QueueUpdate

DEAD_LETTER_RETRY_MS = 60_000

# The fields of an update that are ignored before a machine version.
_UPDATE_FIELDS_SINCE = {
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
    "kept_letters": features.KEPT_LETTERS,
    "resumed_letters": features.KEPT_LETTERS,
}
ALL_UPDATE_FIELDS_SINCE = max(_UPDATE_FIELDS_SINCE.values())
_EMPTY_UPDATE = QueueUpdate(0)


def without_newer_fields(update: QueueUpdate, machine_version: int) -> QueueUpdate:
    """Returns the update with default values in the fields that this version ignores."""
    for name in _newer_fields(machine_version):
        if getattr(update, name):
            update = replace(update, **{name: getattr(_EMPTY_UPDATE, name)})
    return update


@cache
def _newer_fields(machine_version: int) -> list[str]:
    return [name for name, since in _UPDATE_FIELDS_SINCE.items() if machine_version < since]


def retries_dead_letters(pending_records: int, machine_version: int) -> bool:
    """Returns whether a record that is given up is instead requeued for DEAD_LETTER_RETRY_MS."""
    return machine_version < features.FINAL_DEAD_LETTERS and pending_records >= DEAD_LETTERS_MAX
