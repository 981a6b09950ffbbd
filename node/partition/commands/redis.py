"""Defines the commands of Redis streams and their groups."""

from dataclasses import dataclass

from node.partition.commands.base import Stamp


@dataclass(slots=True)
class ChangeEntries:
    """Carries any change of a Redis stream's entries other than an addition."""

    stamp: Stamp
    data: bytes


@dataclass(slots=True)
class EntriesChanged:
    """Carries a serialized EntryResult. It `is_repeat` if an earlier command has had the effect."""

    result: bytes
    is_repeat: bool = False


@dataclass(slots=True)
class EntriesDeleted:
    """Tells readers and queues that entries have joined the set of compacted offsets."""


@dataclass(slots=True)
class ChangeGroup:
    """Carries commands of Redis clients for one queue (node/partition/redis_groups)."""

    stamp: Stamp
    data: bytes


@dataclass(slots=True)
class GroupChanged:
    """Has a node.v1.StepResult for each step of a ChangeGroup."""

    results: tuple[object, ...]


RedisCommand = ChangeEntries | ChangeGroup
RedisReply = EntriesChanged | GroupChanged
