"""Holds what a partition knows about mirrors, as their source or as their copy."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, fields
from enum import IntEnum

from node.partition.commands import UNSTAMPED, LogPlace, MoveCursor
from node.partition.mirrors.undo_log import UndoLog
from node.partition.state import (
    VERSION_BYTE,
    FrozenSegment,
    SegmentReader,
)
from node.v1 import command_pb2 as pb

_SEGMENT = b"mirror"
_CURSOR_FIELDS = MoveCursor.__match_args__[1:]  # all except the stamp


class Role(IntEnum):
    ORIGINAL = 0  # It becomes a copy at its first mirrored command.
    COPY = 1
    PROMOTED = 2


@dataclass(slots=True)
class MirrorTable:
    """A partition's role in mirroring, and how far it has followed its source.

    It is stored as one segment, which is absent while all fields have their defaults.

    Commands set `has_changed`. `decisions` has the participants of each transaction that will
    commit. `former_ids` maps the subscription ids in redriven batches to the present ones.
    """

    role: int = Role.ORIGINAL
    source_index: int = 0  # of the last entry of the source that is applied here
    lineage: str = ""  # of the source's log
    copy_index: int = 0  # the entry that began the unfinished copy, if there is one
    copy_offset: int = 0  # the next offset at that time
    copied_at_ms: int = 0
    missed_records: int = 0  # The source had deleted them before they were copied.
    recoveries: int = 0
    catalog_version: int = 0
    forked_topic_id: str = ""  # the source of a promoted partition
    forked_offset: int = 0  # Its records below this offset are those of the source.
    decisions: dict[tuple[int, int], tuple[LogPlace, ...]] = field(default_factory=dict)
    cursors: dict[int, MoveCursor] = field(default_factory=dict)  # by mirror
    former_ids: dict[str, str] = field(default_factory=dict)
    undo_log: UndoLog | None = None  # Only the copy of another quorumq cluster has one.
    has_changed: bool = field(default=False, compare=False)

    def addressee(self, stored_id: str) -> str:
        """Returns the subscription that a redriven batch with this id is meant for."""
        return self.former_ids.get(stored_id, stored_id)

    @property
    def is_continued(self) -> bool:
        """Whether it has been equal to its source, so that a copy should skip no record."""
        return self.copied_at_ms > 0 or self.source_index > 0

    def mark_all_changed(self) -> None:
        self.has_changed |= self != _UNUSED

    def freeze(self) -> list[FrozenSegment]:
        if not self.has_changed:
            return []
        self.has_changed = False
        if self == _UNUSED:
            return [(_SEGMENT, None)]
        message = pb.MirrorSegment(**{name: getattr(self, name) for name in _PLAIN_FIELDS})
        for (producer_id, number), places in self.decisions.items():
            listed = map(asdict, places)
            message.decisions.add(producer_id=producer_id, number=number, places=listed)
        for cursor in map(asdict, self.cursors.values()):
            message.cursors.add(**{name: cursor[name] for name in _CURSOR_FIELDS})
        message.former_ids.update(self.former_ids)
        if self.undo_log is not None:
            self.undo_log.store(message.undo_log)
        data = VERSION_BYTE + message.SerializeToString(deterministic=True)
        return [(_SEGMENT, lambda: data)]

    def restore(self, name: bytes, data: bytes) -> None:
        message = SegmentReader(name, data).message(pb.MirrorSegment)
        for plain in _PLAIN_FIELDS:
            setattr(self, plain, getattr(message, plain))
        for decision in message.decisions:
            places = (LogPlace(place.topic_id, place.partition) for place in decision.places)
            self.decisions[decision.producer_id, decision.number] = tuple(places)
        for cursor in message.cursors:
            values = (getattr(cursor, part) for part in _CURSOR_FIELDS)
            self.cursors[cursor.mirror] = MoveCursor(UNSTAMPED, *values)
        self.former_ids = dict(message.former_ids)
        if message.HasField("undo_log"):
            self.undo_log = UndoLog.restored(message.undo_log)


_UNUSED = MirrorTable()
_PLAIN_FIELDS = [one.name for one in fields(MirrorTable) if one.type in ("int", "str")]
