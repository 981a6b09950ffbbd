"""Describes how tiered storage fares on one node."""

from __future__ import annotations

from dataclasses import dataclass

# A standby or a restored cluster may do without a store on purpose, so this is no failure.
KEEPS_ALL_RECORDS = "topics with a local retention keep all records, since remote_store is not set"


@dataclass(frozen=True, slots=True)
class TieringStatus:
    """Describes one node. `problem` is empty unless requests fail or the store is the wrong one."""

    has_store: bool = False
    problem: str = ""
    ownership_problem: str = ""  # why the cluster does not own the store
    damaged_objects: tuple[str, ...] = ()
    offloaded_objects: int = 0
    offloaded_bytes: int = 0
    upload_failures: int = 0
    deleted_objects: int = 0
    reads: int = 0
    read_bytes: int = 0
    read_failures: int = 0
    cached_bytes: int = 0

    @property
    def is_failing(self) -> bool:
        return self.problem not in ("", KEEPS_ALL_RECORDS)
