"""Defines the commands of mirrors (machine version 19), at their sources and in their copies.

A mirror keeps a read-only *copy* of a partition of another cluster, its *source*. It fills the copy
from a snapshot, called a *capture*, and then replays the source's log until a promotion.
"""

from dataclasses import dataclass

from node.partition.commands.base import Command, Stamp


@dataclass(slots=True)
class MirroredStamp(Stamp):
    """Marks a command that a mirror has proposed. It repeats the source's entry at `source_index`,
    with that entry's times, or is the mirror's own if the index is 0."""

    source_index: int = 0


@dataclass(frozen=True, slots=True)
class LogPlace:
    """Names an entry of another partition."""

    topic_id: str
    partition: int
    index: int = 0


@dataclass(slots=True)
class AwaitPlaces(Command):
    """Changes nothing. A standby applies it only once it has these entries, on which the following
    commands depend."""

    places: tuple[LogPlace, ...] = ()


@dataclass(slots=True)
class NoteDecision(Command):
    """Records that a transaction will commit here and in the partitions of `places`."""

    producer_id: int
    number: int
    places: tuple[LogPlace, ...]


@dataclass(slots=True)
class RequireCatalog(Command):
    """Keeps later leaders of the Raft group from proposing with an older catalog."""

    version: int


@dataclass(slots=True)
class MoveCursor(Command):
    """Records how far a mirror has followed the shared group of its source.

    The instances with topic numbers up to `checked_topic` have all entries up to `index`. Later
    ones have them or have not begun, unless `checks_all` is set.
    """

    mirror: int
    index: int = 0
    lineage: str = ""
    checked_topic: int = 0
    checks_all: bool = False
    copied_at_ms: int = 0
    missed_records: int = 0
    complete_until_ms: int = 0


@dataclass(slots=True)
class BeginCopy(Command):
    """Begins to fill the partition from a capture of the source. Until FinishCopy, the mirror's
    Append, SkipOffsets and StageState commands change nothing that readers can see.

    If the stamp has a wall time, the source was empty then, so any skipped record is a missed one.
    """

    lineage: str


@dataclass(slots=True)
class FinishCopy(Command):
    """Replaces the state with the staged one, which is the source's at `source_index`. `holes` has
    five numbers for each of its holes, which describe them in this log."""

    sha256: str
    source_index: int
    holes: tuple[int, ...]
    copied_at_ms: int


@dataclass(slots=True)
class Promote(Command):
    """Turns a mirror's copy into an ordinary partition. A repeat changes nothing.

    Each of `old_ids` becomes the id at its index in `new_ids`, and likewise for producers. Other
    subscriptions are dropped, and so are other producers unless their ids are in the range.
    If it `is_forced`, the progress in the undo log is undone.
    """

    machine_version: int
    old_ids: tuple[str, ...]
    new_ids: tuple[str, ...]
    old_producer_ids: tuple[int, ...]
    new_producer_ids: tuple[int, ...]
    first_producer_id: int
    end_producer_id: int
    keeps_origins: bool
    source_topic_id: str
    is_forced: bool = False


@dataclass(slots=True)
class TruncateUndoLog(Command):
    """Begins the next period of a copy's undo log at `now_ms`, if the current one began no later
    than `complete_until_ms`. The first such command creates the log."""

    complete_until_ms: int
    now_ms: int


def is_mirrors_own(command: Command) -> bool:
    """Returns whether a mirror has made the command, instead of reading it in its source's log."""
    return type(command.stamp) is MirroredStamp and not command.stamp.source_index


@dataclass(slots=True)
class RememberIds(Command):
    """Gives stored records the dedup ids that their producers used at another broker. The window of
    each has begun at its wall time in `sent_at_ms`. An id that is known or has no room is skipped.
    """

    ids: tuple[bytes, ...]
    offsets: tuple[int, ...]
    sent_at_ms: tuple[int, ...]
