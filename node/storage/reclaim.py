"""Gives the room of what was deleted back to the disk (house §4.15).

RocksDB drops a blob file of which nothing lives any more. One that still holds a little goes when
that is written again elsewhere: by compactions that new data causes, which then write much again
that has no garbage beside it, or by one of a whole group. Where little is written nothing causes
any: 99 % of a partition can be trimmed, or a topic deleted, and the disk stays as full as it was.
So this task compares what the files take with what the logs hold. While that is too much, it lets
everyday compactions collect, and compacts the groups that deleted most.

To write something again takes room before it gives any. A full disk must be freed all the same, and
to use up the rest of it would end the node. So a compaction gets a part of what is free: with that
the files go first of which nothing lives, and with their room the next compaction can do more.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from cluster.interfaces import StorageError
from node.config import default_of
from node.storage import keys

logger = logging.getLogger(__name__)

_LOOK_S = 10.0  # between two looks
_WORTH_BYTES = 1 << 20  # below it a compaction costs more than it gives
_KEPT_BYTES = 8 << 20  # what is written beside a compaction must find room, or the node ends
DELETED_GROUPS_MAX = 20_000  # remembered for compaction
_ALL = 0  # no group has this id


class Files(Protocol):
    """What is asked of the engine."""

    def stored_bytes(self) -> int: ...
    def garbage_bytes(self) -> int: ...
    def disk_free_bytes(self) -> int: ...
    def compaction_bytes(self) -> int: ...
    async def compact_range(
        self, begin: bytes, end: bytes, *, rewritten_bytes_max: int | None = None
    ) -> None: ...
    async def collect_garbage(self, is_due: bool) -> None: ...


class ReclaimableLog(Protocol):
    """A group's log. `deleted_bytes` counts up and may be set."""

    group_id: int
    deleted_bytes: int

    @property
    def log_bytes(self) -> int: ...


@dataclass(frozen=True, slots=True)
class ReclaimOptions:
    """garbage_bytes_max     files may take so much more than 5/4 of what the logs hold
    disk_free_bytes_min   with less room on the disk the node takes no records; with less than twice
                          as much every megabyte of garbage counts
    """

    garbage_bytes_max: int = 128 << 20
    disk_free_bytes_min: int = default_of("disk_free_bytes_min")


class Reclaimer:
    """Compacts one group at a time, the one that deleted most first. What a group holds is written
    again: so not before it has deleted as much, a quarter of it when room is short."""

    def __init__(
        self, files: Files, *, logs: Callable[[], Iterable[ReclaimableLog]], options: ReclaimOptions
    ) -> None:
        self._files = files
        self._logs = logs
        self._options = options
        self._deleted: dict[int, int] = {}  # groups that are no longer here -> their bytes
        # Groups whose garbage is not all gone -> its bytes; the free room that was not enough.
        self._unfinished: dict[int, tuple[int, int]] = {}
        self._compacted_all = False
        self.compactions = 0

    def deleted(self, group_id: int, log_bytes: int) -> None:
        """All that was stored of the group was deleted."""
        if log_bytes < _WORTH_BYTES:
            return  # it would never be compacted on its own, so its entry would stay forever
        self._deleted[group_id] = self._deleted.get(group_id, 0) + log_bytes
        if len(self._deleted) > DELETED_GROUPS_MAX:
            # Entries pile up only while automatic compactions keep the garbage low.
            del self._deleted[next(iter(self._deleted))]

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_LOOK_S)
            while await self.look():
                pass

    async def look(self) -> bool:
        """Compact where it is most needed; whether there was anything to do."""
        logs = {log.group_id: log for log in self._logs()}
        live_bytes = sum(log.log_bytes for log in logs.values())
        free = self._files.disk_free_bytes()
        short = free < 2 * self._options.disk_free_bytes_min
        is_due = self._is_garbage_due(live_bytes, short=short)
        # They may write a quarter of all that lives again.
        await self._collect(is_due and live_bytes // 4 <= self._spare(free))
        if not is_due:
            return False
        deleted = self._deleted_bytes(logs.values(), free, short=short)
        group_id = max(deleted, key=deleted.__getitem__, default=_ALL)
        if deleted.get(group_id, 0) < _WORTH_BYTES:
            if self._compacted_all or self._unfinished:
                return False
            # Nobody counted what was deleted before this process began.
            self._compacted_all = True
            group_id = _ALL
        self._deleted.pop(group_id, None)
        self._unfinished.pop(group_id, None)
        if group_id in logs:
            logs[group_id].deleted_bytes = 0
        held = {_ALL: live_bytes, **{log.group_id: log.log_bytes for log in logs.values()}}
        if not await self._compact(group_id, held, free):
            self._unfinished[group_id] = max(deleted.get(group_id, 0), _WORTH_BYTES), free
        return True

    def _deleted_bytes(
        self, logs: Iterable[ReclaimableLog], free: int, *, short: bool
    ) -> dict[int, int]:
        """Of the groups that may be compacted now."""
        deleted = dict(self._deleted)
        for log in logs:
            if log.deleted_bytes * (4 if short else 1) >= log.log_bytes:
                deleted[log.group_id] = deleted.get(log.group_id, 0) + log.deleted_bytes
        for group_id, (size, free_then) in self._unfinished.items():
            if free >= free_then + _WORTH_BYTES:  # with no more room it would end as it did
                deleted[group_id] = deleted.get(group_id, 0) + size
        return deleted

    def _is_garbage_due(self, live_bytes: int, *, short: bool) -> bool:
        """By what the logs hold; where that is much smaller in files, by what these know."""
        stored, known = self._files.stored_bytes(), self._files.garbage_bytes()
        garbage = max(stored - live_bytes, known)
        if short:
            return garbage > _WORTH_BYTES
        live_bytes = min(live_bytes, stored - known)
        return garbage > live_bytes // 4 + self._options.garbage_bytes_max

    async def _collect(self, is_due: bool) -> None:
        try:
            await self._files.collect_garbage(is_due)
        except StorageError as error:
            logger.warning("everyday compactions go on as they did: %s", error)

    def _spare(self, free: int) -> int:
        """How much may be written again: a node that takes records must go on taking them."""
        least = self._options.disk_free_bytes_min
        return free - least if free > least else free // 2

    async def _compact(self, group_id: int, held: Mapping[int, int], free: int) -> bool:
        """Whether all is given back that can be. `held`: live bytes by group."""
        tables = min(self._files.compaction_bytes(), held[_ALL])
        if tables > free - _KEPT_BYTES:
            logger.warning(
                "room of deleted records can not be given back to the disk yet: that takes up to %d"
                " bytes for a while, and only %d are free. Free some room, or enlarge the disk",
                tables + _KEPT_BYTES,
                free,
            )
            return False
        self.compactions += 1
        before, spare = self._files.stored_bytes(), self._spare(free)
        bounds = (b"", keys.COMMIT_NUMBER) if group_id == _ALL else keys.group_bounds(group_id)
        fits = held.get(group_id, 0) <= spare
        try:
            await self._files.compact_range(*bounds, rewritten_bytes_max=None if fits else spare)
        except StorageError as error:
            logger.warning("disk room could not be given back, and is tried again: %s", error)
            return False
        logger.info(
            "compaction: the files had %d bytes and have %d now", before, self._files.stored_bytes()
        )
        return fits
