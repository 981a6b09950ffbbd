"""Defines the commands of Redis streams and their groups."""

from dataclasses import dataclass

from node.partition.commands.base import Command, Reply


@dataclass(slots=True)
class ChangeEntries(Command):
    """Carries any change of a Redis stream's entries other than an addition."""

    data: bytes


@dataclass(slots=True)
class EntriesChanged(Reply):
    """Carries a serialized EntryResult. It `is_repeat` if an earlier command has had the effect."""

    result: bytes
    is_repeat: bool = False


@dataclass(slots=True)
class EntriesDeleted:
    """Tells readers and queues that entries have joined the set of compacted offsets."""


@dataclass(slots=True)
class ChangeGroup(Command):
    """Carries commands of Redis clients for one queue (node/partition/redis_groups)."""

    data: bytes


@dataclass(slots=True)
class GroupChanged(Reply):
    """Has a node.v1.StepResult for each step of a ChangeGroup."""

    results: tuple[object, ...]
