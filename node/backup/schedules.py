"""Selects the state of the schedules that a backup keeps."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from node.metadata.objects.model import SCHEDULE_KIND
from node.v1.backup_pb2 import BackupCatalog
from node.v1.schedules_pb2 import StoredSchedule


def rewind_schedules(last: BackupCatalog, first: BackupCatalog) -> None:
    """Gives the last catalog the schedules of the first, besides those that are new.

    The partitions were copied in between. With its later progress, a restored schedule would never
    publish the occurrences that followed the copy of its target. One that was pending counts as
    new, because a restored cluster cannot learn that its transaction has committed.
    """
    rows = {(row.kind, row.name): row for row in last.objects}
    for row in first.objects:
        later = rows.get((row.kind, row.name))
        is_same = later is None or later.number == row.number
        if row.kind == SCHEDULE_KIND and is_same and not _is_pending(row.value):
            rows[row.kind, row.name] = row
    ordered = sorted(rows.values(), key=lambda row: row.number)
    objects = BackupCatalog(objects=ordered).objects  # a copy, which outlives the deletion
    del last.objects[:]
    last.objects.extend(objects)


def _is_pending(value: bytes) -> bool:
    try:
        return bool(StoredSchedule.FromString(value).awaited_session)
    except DecodeError:
        return False
