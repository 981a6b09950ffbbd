"""Defines the catalog commands of mirrors, each of which is safe to retry.

model.py defines the terms. A `mirror` field of type int is the mirror's number.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from cluster.controller.commands import CatalogCommand
from node.store.metadata.mirrors.model import StoredMirror


class PutMirror(CatalogCommand):
    """Creates a mirror if its number is 0. Otherwise updates it, provided that its revision is
    current."""

    mirror: StoredMirror


@dataclass(frozen=True, slots=True, kw_only=True)
class MirroredRow:
    """Carries a row of the source with the source's ids, or its deletion if `row` is empty.

    `key` is that of keys.py. `topic_id` is set for a subscription. A row with a `refusal` is not
    applied, and has that text as its problem.
    """

    key: str
    row: bytes = field(default=b"", repr=False)
    topic_id: str = ""
    refusal: str = ""


class CopyRows(CatalogCommand):
    """Applies rows of the source, and stores the mirror's new `position`. It is refused unless
    `step` is the mirror's current one.

    A row that cannot be applied is reported as a problem in the mirror's status. New partitions
    take their nodes from `assignment`, and new shared groups from `shared_assignment`.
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
    """Renames topics to free their names. The mirror's own copies stay read-only, and are deleted
    after `keep_ms`. Local topics are kept until an operator deletes them."""

    mirror: int
    topic_ids: tuple[str, ...]
    keep_ms: int


class NoteLeftovers(CatalogCommand):
    """Reports a problem for each of these local rows, which the source does not have."""

    mirror: int
    keys: tuple[str, ...]


class SettleConflicts(CatalogCommand):
    """Resolves conflicts in favour of the source, by deleting the local rows with `dropped_keys`.

    `topic_ids` are local topics that were set aside. Each has an entry in `notes`, which describes
    the data that only this topic holds. With an empty note, it becomes read-only and is deleted
    after `keep_ms`.
    """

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
    """Does one bounded step of a mirror's cleanup. The last step removes a deleted mirror's row."""

    mirror: int
