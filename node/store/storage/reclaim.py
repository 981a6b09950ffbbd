"""Returns the space of deleted data to the file system.

RocksDB deletes a blob file once it has no live values. A partly live file is freed only when its
values are rewritten, either by automatic compactions, which also rewrite many files without
garbage, or by a manual compaction of a whole group. An idle node triggers no compactions, so
trimming 99% of a partition or deleting a topic might free nothing. `Reclaimer` therefore compares
the size of the files with the size of the logs. While the excess is too large, it enables garbage
collection in automatic compactions, and compacts the groups that deleted most.

Rewriting needs space before it frees any, and exhausting the disk would stop the node. A compaction
may therefore use only part of the free space. Files without live values go first, and their space
lets the next compaction do more.

Pages, the on-disk state of the catalog and of shared groups, count as live data too. Every scan
steps over deleted pages until they are compacted, so a group that has deleted many is compacted
even if that frees little.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple, Protocol

from cluster.interfaces import Engine, StorageError
from cluster.pages import PageUsage
from node.base.background.timing import every
from node.base.config import default_of
from node.store.storage import keys

logger = logging.getLogger(__name__)

_INTERVAL_S = 10.0
_GARBAGE_BYTES_MIN = 1 << 20  # A compaction that frees less is not worth its cost.
_RESERVED_BYTES = 8 << 20  # for writes during a compaction, whose failure would stop the node
DELETED_GROUPS_MAX = 20_000  # remembered for compaction
# The deleted pages that start a compaction: MAX while deletions continue, MIN once they have ended.
_DELETED_PAGES_MAX = 50_000
_DELETED_PAGES_MIN = 1_000
_REWRITTEN_BYTES_PER_PAGE = 512  # Each deleted page justifies rewriting this much live data.
_ALL_GROUPS = 0  # stands for all groups; no group has this id


class ReclaimableLog(Protocol):
    """Describes a group's log. The log increases `deleted_bytes`, and `Reclaimer` resets it."""

    group_id: int
    deleted_bytes: int

    @property
    def log_bytes(self) -> int: ...
    @property
    def staged_bytes(self) -> int: ...


@dataclass(frozen=True, slots=True)
class ReclaimOptions:
    """Sets when garbage is collected.

    Files may exceed 5/4 of the size of the logs by `garbage_bytes_max`. Below twice
    `disk_free_bytes_min`, the free space at which the node rejects records, only 1 MiB is
    tolerated.
    """

    garbage_bytes_max: int = 128 << 20
    disk_free_bytes_min: int = default_of("disk_free_bytes_min")


@dataclass(slots=True)
class _PageStats:
    """The page statistics of one group, as of the last `measure`."""

    usage: PageUsage
    live_bytes: int = 0
    deleted_pages: int = 0
    needs_compaction: bool = False

    def measure(self) -> None:
        """Counts any decrease of the live bytes as deleted, and updates `needs_compaction`."""
        usage = self.usage
        live_bytes = self.usage.live_bytes()
        usage.deleted_bytes += max(0, self.live_bytes - live_bytes)
        count = usage.deleted_pages
        is_deleting = count != self.deleted_pages
        threshold = _DELETED_PAGES_MAX if is_deleting else _DELETED_PAGES_MIN
        self.needs_compaction = count >= max(threshold, live_bytes // _REWRITTEN_BYTES_PER_PAGE)
        self.live_bytes = live_bytes
        self.deleted_pages = count


class _Unfinished(NamedTuple):
    """A compaction that failed or lacked space. It is repeated once more space is free."""

    garbage_bytes: int
    free_bytes: int  # when it began


@dataclass(eq=False, repr=False)
class Reclaimer:
    """Compacts one group at a time, starting with the one that deleted most.

    A compaction rewrites the group's live data. A group therefore qualifies once it has deleted as
    much as it holds, or a quarter of that if space is low.
    """

    _files: Engine
    _: KW_ONLY
    logs: Callable[[], Iterable[ReclaimableLog]]
    options: ReclaimOptions

    def __post_init__(self) -> None:
        self._deleted: dict[int, int] = {}  # the bytes of each group removed from this node
        self._unfinished: dict[int, _Unfinished] = {}  # by group id
        self._compacted_all = False  # whether this process has started a compaction of all groups
        self._paged: dict[int, _PageStats] = {}

    def follow_pages(self, group_id: int, usage: PageUsage) -> None:
        """Counts the pages of a group until it is deleted."""
        self._paged[group_id] = _PageStats(usage)

    def deleted(self, group_id: int, log_bytes: int) -> None:
        """Records that all data of a group was deleted."""
        if (paged := self._paged.pop(group_id, None)) is not None:
            log_bytes += paged.live_bytes + paged.usage.deleted_bytes
        if log_bytes < _GARBAGE_BYTES_MIN:
            return  # it would never be compacted on its own, so its entry would stay forever
        self._deleted[group_id] = self._deleted.get(group_id, 0) + log_bytes
        if len(self._deleted) > DELETED_GROUPS_MAX:
            # Entries pile up only while automatic compactions keep the garbage low.
            del self._deleted[next(iter(self._deleted))]

    async def run(self) -> None:
        async for _ in every(_INTERVAL_S):
            await self.compact_due()

    async def compact_due(self) -> None:
        for paged in self._paged.values():
            paged.measure()
        while await self.run_once():
            pass

    async def run_once(self) -> bool:
        """Runs the most urgent compaction, and returns whether there was one."""
        logs = {log.group_id: log for log in self.logs()}
        live_by_group = self._live_bytes_by_group(logs)
        live_bytes = live_by_group[_ALL_GROUPS]
        free_bytes = self._files.disk_free_bytes()
        is_space_low = free_bytes < 2 * self.options.disk_free_bytes_min
        is_due = self._is_garbage_due(live_bytes, is_space_low=is_space_low)
        # Garbage collection may rewrite a quarter of all live data.
        may_collect = is_due and live_bytes // 4 <= self._rewrite_budget(free_bytes)
        await self._set_garbage_collection(may_collect)
        deleted: dict[int, int] = {}
        if is_due:
            deleted = self._deleted_bytes(
                logs.values(), live_by_group, free_bytes, is_space_low=is_space_low
            )
        if (group_id := self._most_urgent(deleted, is_due=is_due)) is None:
            return False
        self._reset_deletions(group_id, logs)
        if not await self._compact(group_id, live_by_group, free_bytes):
            garbage_bytes = max(deleted.get(group_id, 0), _GARBAGE_BYTES_MIN)
            self._unfinished[group_id] = _Unfinished(garbage_bytes, free_bytes)
        return True

    def _live_bytes_by_group(self, logs: Mapping[int, ReclaimableLog]) -> dict[int, int]:
        """Returns the size of each group's log and pages, and their sum under _ALL_GROUPS."""
        # What a catch-up has staged may be most of the files, and is no garbage.
        live = {group_id: log.log_bytes + log.staged_bytes for group_id, log in logs.items()}
        for group_id, paged in self._paged.items():
            live[group_id] = live.get(group_id, 0) + paged.live_bytes + paged.usage.staged_bytes
        live[_ALL_GROUPS] = sum(live.values())
        return live

    def _reset_deletions(self, group_id: int, logs: Mapping[int, ReclaimableLog]) -> None:
        """Restarts a group's counts before its compaction, so that deletions during it count."""
        self._deleted.pop(group_id, None)
        self._unfinished.pop(group_id, None)
        if group_id in logs:
            logs[group_id].deleted_bytes = 0
        if group_id in self._paged:
            paged = self._paged[group_id]
            paged.usage.deleted_bytes = 0
            paged.usage.deleted_pages = 0
            paged.needs_compaction = False

    def _most_urgent(self, deleted: Mapping[int, int], *, is_due: bool) -> int | None:
        """Chooses the group that deleted most bytes, or else one with many deleted pages."""
        group_id = max(deleted, key=deleted.__getitem__, default=_ALL_GROUPS)
        if deleted.get(group_id, 0) >= _GARBAGE_BYTES_MIN:
            return group_id
        for group_id, paged in self._paged.items():
            if paged.needs_compaction:
                return group_id
        if not is_due or self._compacted_all or self._unfinished:
            return None
        # Deletions from before this process started were not counted, so compact everything.
        self._compacted_all = True
        return _ALL_GROUPS

    def _deleted_bytes(
        self,
        logs: Iterable[ReclaimableLog],
        live: Mapping[int, int],
        free_bytes: int,
        *,
        is_space_low: bool,
    ) -> dict[int, int]:
        """Returns the deleted bytes of each group that qualifies for a compaction."""
        deleted = dict(self._deleted)
        counted = {log.group_id: log.deleted_bytes for log in logs}
        for group_id, paged in self._paged.items():
            counted[group_id] = counted.get(group_id, 0) + paged.usage.deleted_bytes
        live_ratio_max = 4 if is_space_low else 1  # live bytes rewritten per byte freed
        for group_id, size in counted.items():
            if size * live_ratio_max >= live.get(group_id, 0):
                deleted[group_id] = deleted.get(group_id, 0) + size
        for group_id, (size, free_before) in self._unfinished.items():
            if free_bytes >= free_before + _GARBAGE_BYTES_MIN:  # A retry needs more space.
                deleted[group_id] = deleted.get(group_id, 0) + size
        return deleted

    def _is_garbage_due(self, live_bytes: int, *, is_space_low: bool) -> bool:
        """Estimates garbage from the log sizes, or from RocksDB's count if data compresses well."""
        stored = self._files.stored_bytes()
        known_garbage = self._files.garbage_bytes()
        garbage = max(stored - live_bytes, known_garbage)
        if is_space_low:
            return garbage > _GARBAGE_BYTES_MIN
        live_bytes = min(live_bytes, stored - known_garbage)
        return garbage > live_bytes // 4 + self.options.garbage_bytes_max

    async def _set_garbage_collection(self, is_due: bool) -> None:
        try:
            await self._files.collect_garbage(is_due)
        except StorageError as error:
            logger.warning("everyday compactions go on as they did: %s", error)

    def _rewrite_budget(self, free_bytes: int) -> int:
        """Returns the bytes that may be rewritten without making the node reject records."""
        free_bytes_min = self.options.disk_free_bytes_min
        return free_bytes - free_bytes_min if free_bytes > free_bytes_min else free_bytes // 2

    async def _compact(
        self, group_id: int, live_by_group: Mapping[int, int], free_bytes: int
    ) -> bool:
        """Compacts a group, and returns whether all its reclaimable space was freed."""
        table_bytes = min(self._files.compaction_bytes(), live_by_group[_ALL_GROUPS])
        if table_bytes > free_bytes - _RESERVED_BYTES:
            logger.warning(
                "room of deleted records can not be given back to the disk yet: that takes up to %d"
                " bytes for a while, and only %d are free. Free some room, or enlarge the disk",
                table_bytes + _RESERVED_BYTES,
                free_bytes,
            )
            return False
        before = self._files.stored_bytes()
        budget = self._rewrite_budget(free_bytes)
        all_bounds = b"", keys.COMMIT_NUMBER  # That key follows those of all groups.
        bounds = all_bounds if group_id == _ALL_GROUPS else keys.group_bounds(group_id)
        fits = live_by_group.get(group_id, 0) <= budget
        try:
            await self._files.compact_range(*bounds, rewritten_bytes_max=None if fits else budget)
        except StorageError as error:
            logger.warning("disk room could not be given back, and is tried again: %s", error)
            return False
        logger.info(
            "compaction: the files had %d bytes and have %d now", before, self._files.stored_bytes()
        )
        return fits
