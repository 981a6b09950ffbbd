"""Defines the commands for the positions of stream subscriptions and consumer groups."""

from dataclasses import dataclass

from node.partition.accounts.account import Cause
from node.partition.commands.base import Command, CommandRefused, Reply

NO_LEADER_EPOCH = -1


@dataclass(slots=True)
class GroupMark:
    """Accompanies the commit of a consumer group. Commits are ordered by the coordinator's `epoch`
    and then by `sequence`; sequence 0 only creates a missing position. `offset` is what the group
    reads back. It may lie beyond the end, and -1 means that nothing is committed. The group also
    reads back `leader_epoch`, which means nothing to the broker."""

    epoch: int
    sequence: int
    offset: int
    leader_epoch: int = NO_LEADER_EPOCH


@dataclass(slots=True)
class PositionCommit:
    """Sets the next offset to read. It may move back, except in a commit of the partition's owner,
    which names its `generation`. A generation of None is not checked. With a `cause`, the
    records that it passes count as removed instead of consumed."""

    subscription_id: str
    position: int
    generation: int | None = None
    metadata: str = ""
    mark: GroupMark | None = None
    cause: Cause = Cause.UNSPECIFIED


@dataclass(slots=True)
class CommitPositions(Command):
    """Applies each commit independently, so a refusal does not affect the others."""

    commits: tuple[PositionCommit, ...]


@dataclass(slots=True)
class PositionCommitted:
    """Reports the current position."""

    position: int


@dataclass(slots=True)
class PositionsCommitted(Reply):
    """Lists one result for each commit, in order."""

    results: tuple[PositionCommitted | CommandRefused, ...]


@dataclass(slots=True)
class AssignPartition(Command):
    """Assigns the partition to a session of a stream subscription, or to none if the id is empty.

    The command is refused unless `generation` and `stream` are current, so a late or repeated one
    changes nothing. A session that is silent for longer than `timeout_ms` loses the partition.
    """

    subscription_id: str
    generation: int
    stream: int
    session_id: str = ""
    timeout_ms: int = 0


@dataclass(slots=True)
class PartitionAssigned(Reply):
    """Reports the current assignment and the next offset to read. `generation` increases whenever
    the partition gains or loses an owner. `stream` counts the streams on which the owner's session
    has claimed it, and is 0 without an owner."""

    generation: int
    stream: int
    position: int


@dataclass(slots=True)
class ChangeStreamFailures(Command):
    """Carries a FailuresChange of a stream subscription (node/partition/stream_failures.py)."""

    subscription_id: str
    data: bytes


@dataclass(slots=True)
class DropPositions(Command):
    """Removes the state of deleted subscriptions of either kind. Unknown ids are ignored."""

    subscription_ids: tuple[str, ...]


@dataclass(slots=True)
class PositionsDropped(Reply):
    count: int


@dataclass(slots=True)
class ChangeGroupRows(Command):
    """Carries a change of the members of Kafka groups (node/partition/group_rows.py)."""

    data: bytes


@dataclass(slots=True)
class GroupRowsChanged(Reply):
    """Has the epoch of the latest coordinator. The change of any other one was void."""

    epoch: int
