"""Selects the state of the schedules that a backup keeps."""

from __future__ import annotations

from node.store.metadata.objects.model import SCHEDULE_KIND
from node.store.metadata.objects.schedule_sessions import awaited_session
from node.v1.backup_pb2 import BackupCatalog
from node.v1.objects_pb2 import StoredObject


class EarliestSchedules:
    """Keeps each schedule as it was when a reading of the catalog first showed it in effect.

    Partitions are captured between the readings. With its later progress, a restored schedule would
    never publish the occurrences that followed the capture of its target. A pending schedule is
    left out, like the rest of its transaction: the nodes export it as pending only if that
    transaction has not committed.
    """

    def __init__(self) -> None:
        self.has_seen_any = False
        self._rows: dict[str, StoredObject] = {}

    def note(self, catalog: BackupCatalog) -> None:
        for row in catalog.objects:
            if row.kind != SCHEDULE_KIND:
                continue
            self.has_seen_any = True
            known = self._rows.get(row.name)
            if (known is None or known.number != row.number) and not awaited_session(row.value):
                self._rows[row.name] = kept = StoredObject()
                kept.CopyFrom(row)

    def apply_to(self, catalog: BackupCatalog) -> None:
        """Replaces the catalog's schedules."""
        others = [row for row in catalog.objects if row.kind != SCHEDULE_KIND]
        ordered = sorted((*others, *self._rows.values()), key=lambda row: row.number)
        objects = BackupCatalog(objects=ordered).objects  # a copy, which outlives the deletion
        del catalog.objects[:]
        catalog.objects.extend(objects)
