"""Defines the catalog commands of mirrors. Each of them may be repeated."""

from __future__ import annotations

from dataclasses import dataclass, field

from cluster.controller.commands import CatalogCommand
from node.store.metadata.mirrors.model import StoredMirror


class PutMirror(CatalogCommand):
    """Creates a mirror whose number is 0, or changes the one that is still at this revision."""

    mirror: StoredMirror


@dataclass(frozen=True, slots=True, kw_only=True)
class MirroredRow:
    """Carries a row of the source with the source's ids, or its deletion if `row` is empty.

    `key` is that of keys.py. `topic_id` is set for a subscription.
    """

    key: str
    row: bytes = field(default=b"", repr=False)
    topic_id: str = ""


class CopyRows(CatalogCommand):
    """Applies rows of the source, and stores the mirror's `position`, if it is at this `step`.

    A row that cannot be applied leaves a problem. New partitions take their nodes from
    `assignment`, and new shared groups from `shared_assignment`.
    """

    mirror: int
    step: int
    rows: tuple[MirroredRow, ...]
    position: bytes
    next_producer_id: int
    keep_deleted_ms: int
    replication_factor: int
    assignment: tuple[int, ...]
    shared_factor: int
    shared_assignment: tuple[int, ...]
    group_settings: bytes


class SetAside(CatalogCommand):
    """Frees the names of topics. Those of the mirror stay read-only, and are deleted after
    `keep_ms`. Others stay as they are until an operator deletes them."""

    mirror: int
    topic_ids: tuple[str, ...]
    keep_ms: int


class NoteLeftovers(CatalogCommand):
    """Leaves a problem for each of these local rows, which the source does not have."""

    mirror: int
    keys: tuple[str, ...]


class SettleConflicts(CatalogCommand):
    """Deletes the local rows of some problems. Of the local topics that were set aside, each keeps
    its note, or becomes read-only and is deleted after `keep_ms` if that is empty."""

    mirror: int
    dropped_keys: tuple[str, ...]
    topic_ids: tuple[str, ...]
    notes: tuple[str, ...]
    keep_ms: int


class ReleaseTopics(CatalogCommand):
    """Makes topics of a mirror writable, once their partitions are promoted."""

    mirror: int
    numbers: tuple[int, ...]


class TidyMirror(CatalogCommand):
    """Deletes some of what a mirror no longer needs. A deleted mirror goes with the last of it."""

    mirror: int
