"""Defines the commands that configure, upgrade and restore a partition."""

from dataclasses import dataclass
from enum import IntEnum

from cluster import features
from node.partition.commands.base import DAY_MS, Command, Reply


class DedupOverflow(IntEnum):
    """Selects what happens to a new dedup id when the window is full."""

    EVICT_OLDEST = 1
    REFUSE = 2


@dataclass(slots=True)
class Settings:
    """Holds the topic settings that affect commands. `version` is the topic's config version in the
    catalog, or 0 for these defaults. With a `dedup_window_ms` of 0, ids never expire by age."""

    version: int = 0
    dedup_window_count: int = 100_000
    dedup_overflow: DedupOverflow = DedupOverflow.EVICT_OLDEST
    dedup_window_ms: int = 0
    producer_expiry_ms: int = 7 * DAY_MS


@dataclass(slots=True)
class Configure(Command):
    """Replaces the settings if their version is higher, so a late repeat undoes nothing."""

    settings: Settings


@dataclass(slots=True)
class Configured(Reply):
    """Reports the current settings."""

    settings: Settings


class NewerMachineVersion(Exception):
    """The log uses rules that this software does not know. The whole node, not just the replica,
    must stop until it is upgraded."""


def check_machine_version(version: int) -> None:
    """Raises NewerMachineVersion if this software cannot apply the version."""
    if version > features.MACHINE_VERSION:
        raise NewerMachineVersion(
            f"a partition is at machine version {version}, this software knows"
            f" {features.MACHINE_VERSION_MIN} to {features.MACHINE_VERSION}"
        )


@dataclass(slots=True)
class SetMachineVersion(Command):
    """Raises the machine version under which later commands are applied. It never decreases."""

    machine_version: int


@dataclass(slots=True)
class MachineVersionSet(Reply):
    machine_version: int


@dataclass(slots=True)
class CorrectTime(Command):
    """Sets wall time back to that of the stamp. If that is not earlier, it revokes the corrections
    that the stamp refutes; see time_corrections.py."""


@dataclass(slots=True)
class SkipOffsets(Command):
    """Leaves out offsets that have no records in the backup that is being restored. It is void
    unless the partition ends at `first_offset`."""

    first_offset: int
    next_offset: int


@dataclass(slots=True)
class StageState(Command):
    """Carries a part of the state that is being restored. Parts are numbered from 0."""

    number: int
    data: bytes


@dataclass(slots=True)
class FinishImport(Command):
    """Replaces the partition's state with the staged one, which must have this digest."""

    sha256: str


@dataclass(slots=True)
class Imported(Reply):
    """Confirms a step of a restore."""
