"""Selects the state of the schedules that a backup keeps."""

from __future__ import annotations

from node.metadata.objects.model import SCHEDULE_KIND
from node.v1.backup_pb2 import BackupCatalog


def rewind_schedules(last: BackupCatalog, first: BackupCatalog) -> None:
    """Gives the last catalog the schedules of the first, besides those that are new.

    The partitions were copied in between. With its later progress, a restored schedule would never
    publish the occurrences that followed the copy of its target.
    """
    rows = {(row.kind, row.name): row for row in last.objects}
    for row in first.objects:
        later = rows.get((row.kind, row.name))
        if row.kind == SCHEDULE_KIND and (later is None or later.number == row.number):
            rows[row.kind, row.name] = row
    ordered = sorted(rows.values(), key=lambda row: row.number)
    objects = BackupCatalog(objects=ordered).objects  # a copy, which outlives the deletion
    del last.objects[:]
    last.objects.extend(objects)
