"""Returns the space of deleted data to the file system.

A deletion frees nothing by itself, and an idle node triggers no compactions. `Reclaimer` therefore
takes two kinds of step:

1. It compacts the tables of groups that have deleted data. That drops their small values, and
   deletes the blob files without live values. Queues are consumed from their head, so most space
   returns this way, and no large value is rewritten.
2. It rewrites the oldest blob files if they hold enough garbage among their live values.

Each step needs space before it frees any, and exhausting the disk would stop the node. It claims
that space first, and what one step frees lets the next do more.

Pages, the on-disk state of the catalog and of shared groups, count as live data too. Every scan
steps over deleted pages until they are compacted, so a group that has deleted many is compacted
even if that frees little.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from itertools import accumulate
from typing import NamedTuple, Protocol

from cluster.interfaces import BlobFile, Engine, StorageError
from cluster.pages import PageUsage
from cluster.space import NotEnoughSpace, Purpose, SpaceAccount
from node.base.background.timing import every
from node.base.config import default_of
from node.store.storage import keys

logger = logging.getLogger(__name__)

_INTERVAL_S = 10.0
_GARBAGE_BYTES_MIN = 1 << 20  # A step that frees less is not worth its cost.
DELETED_GROUPS_MAX = 20_000  # remembered for compaction
# The deleted pages that start a compaction: MAX while deletions continue, MIN once they have ended.
_DELETED_PAGES_MAX = 50_000
_DELETED_PAGES_MIN = 1_000
_REWRITTEN_BYTES_PER_PAGE = 512  # Each deleted page justifies rewriting this much live data.
_ALL_GROUPS = -1  # No group has this id.
_FULL_DISK_ROUNDS = 3  # On a full disk, the fewest intervals between compactions of all tables.
_FAILURE_ROUNDS = 6  # A failed step is repeated after this many intervals.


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

    A step must free `garbage_bytes_max`, or an eighth of it once deletions have ended. Below twice
    `disk_free_bytes_min`, the free space at which the node rejects records, 1 MiB is enough.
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


class _Thresholds(NamedTuple):
    """States which steps are worth their cost. A ratio is the bytes rewritten per byte freed."""

    freed_bytes_min: int
    table_ratio_max: int
    blob_ratio_max: int


_LOW_SPACE = _Thresholds(_GARBAGE_BYTES_MIN, table_ratio_max=16, blob_ratio_max=8)
_FULL_DISK = _Thresholds(_GARBAGE_BYTES_MIN, table_ratio_max=256, blob_ratio_max=64)


@dataclass(eq=False, repr=False)
class Reclaimer:
    """Frees space in rounds. The less of it is left, the more it rewrites for each byte."""

    _files: Engine
    _: KW_ONLY
    space: SpaceAccount
    logs: Callable[[], Iterable[ReclaimableLog]]
    options: ReclaimOptions

    def __post_init__(self) -> None:
        # The bytes that each group has deleted since its last compaction. Those under _ALL_GROUPS
        # belong to no group in particular.
        self._deleted: Counter[int] = Counter()
        self._paged: dict[int, _PageStats] = {}
        self._round = 0
        self._next_round = 0  # the first one that may take a step, after a failure
        self._compacted_all_in: int | None = None  # the latest round that compacted all groups

    def follow_pages(self, group_id: int, usage: PageUsage) -> None:
        """Counts the pages of a group until it is deleted."""
        self._paged[group_id] = _PageStats(usage)

    def deleted(self, group_id: int, log_bytes: int) -> None:
        """Records that all data of a group was deleted."""
        if (paged := self._paged.pop(group_id, None)) is not None:
            log_bytes += paged.live_bytes + paged.usage.deleted_bytes
        log_bytes += self._deleted.pop(group_id, 0)
        if log_bytes < _GARBAGE_BYTES_MIN or len(self._deleted) >= DELETED_GROUPS_MAX:
            group_id = _ALL_GROUPS
        self._deleted[group_id] += log_bytes

    async def run(self) -> None:
        async for _ in every(_INTERVAL_S):
            await self.compact_due()

    async def compact_due(self) -> None:
        """Runs one round."""
        self._round += 1
        newly_deleted_bytes = self._collect_deletions()
        if self._round < self._next_round:
            return
        is_deleting = newly_deleted_bytes >= _GARBAGE_BYTES_MIN
        thresholds = self._thresholds(is_deleting)
        live = self._live_bytes_by_group()
        try:
            for group_id in self._groups_to_compact(live, thresholds):
                await self._compact(group_id, live[_ALL_GROUPS])
            while await self._rewrite_blobs(self._thresholds(is_deleting)):
                pass
        except NotEnoughSpace as error:
            logger.warning("a compaction cannot reclaim disk space yet: %s", error)
        except StorageError as error:
            logger.warning("cannot reclaim disk space, and will try again: %s", error)
            self._next_round = self._round + _FAILURE_ROUNDS

    def _collect_deletions(self) -> int:
        """Takes over the counts of the logs and pages, and returns their sum."""
        counted = Counter[int]()
        for log in self.logs():
            if log.deleted_bytes:
                counted[log.group_id] += log.deleted_bytes
                log.deleted_bytes = 0
        for group_id, paged in self._paged.items():
            paged.measure()
            counted[group_id] += paged.usage.deleted_bytes
            paged.usage.deleted_bytes = 0
        self._deleted.update(counted)
        return counted.total()

    def _live_bytes_by_group(self) -> Counter[int]:
        """Returns the size of each group's log and pages, and their sum under _ALL_GROUPS."""
        # What a catch-up has staged may be most of the files, and is no garbage.
        live = Counter({log.group_id: log.log_bytes + log.staged_bytes for log in self.logs()})
        for group_id, paged in self._paged.items():
            live[group_id] += paged.live_bytes + paged.usage.staged_bytes
        live[_ALL_GROUPS] = live.total()
        return live

    def _thresholds(self, is_deleting: bool) -> _Thresholds:
        options = self.options
        free_bytes = self._files.disk_free_bytes()
        # A node that has rejected records needs somewhat more than the minimum to resume.
        if free_bytes < options.disk_free_bytes_min * 5 // 4:
            return _FULL_DISK
        if free_bytes < 2 * options.disk_free_bytes_min:
            return _LOW_SPACE
        if is_deleting:  # Much of what a step would rewrite may soon be deleted too.
            return _Thresholds(options.garbage_bytes_max, table_ratio_max=1, blob_ratio_max=1)
        return _Thresholds(options.garbage_bytes_max // 8, table_ratio_max=4, blob_ratio_max=4)

    def _groups_to_compact(self, live: Mapping[int, int], thresholds: _Thresholds) -> list[int]:
        """Returns the groups whose tables are worth a compaction, by their deleted bytes."""
        if self._suspects_uncounted_garbage(live[_ALL_GROUPS], thresholds):
            return [_ALL_GROUPS]
        groups = []
        deleted_bytes = self._deleted.total()
        if min(deleted_bytes, self._files.stored_bytes()) >= thresholds.freed_bytes_min:
            if deleted_bytes * thresholds.table_ratio_max >= self._files.table_bytes():
                return [_ALL_GROUPS]
            for group_id, size in self._deleted.most_common():
                is_cheap = size * thresholds.table_ratio_max >= live[group_id]
                if size >= _GARBAGE_BYTES_MIN and is_cheap:
                    groups.append(group_id)
        for group_id, paged in self._paged.items():
            if paged.needs_compaction and group_id not in groups:
                groups.append(group_id)
        return groups

    def _suspects_uncounted_garbage(self, live_bytes: int, thresholds: _Thresholds) -> bool:
        """The counts omit what was overwritten, and what was deleted before this process began."""
        stored_bytes = self._files.stored_bytes()
        if stored_bytes < thresholds.freed_bytes_min:
            return False
        if self._compacted_all_in is not None:
            # Large tables would otherwise be rewritten without pause while the disk stays full.
            rounds = self._files.table_bytes() // self.options.garbage_bytes_max
            is_overdue = self._round - self._compacted_all_in >= max(rounds, _FULL_DISK_ROUNDS)
            return thresholds is _FULL_DISK and is_overdue
        is_cheap = self._files.table_bytes() <= stored_bytes // 16
        has_excess = stored_bytes >= live_bytes * 5 // 4 + self.options.garbage_bytes_max
        return is_cheap or has_excess or thresholds in (_LOW_SPACE, _FULL_DISK)

    async def _compact(self, group_id: int, live_bytes: int) -> None:
        """Takes a step of the first kind. Raises NotEnoughSpace or StorageError."""
        if group_id == _ALL_GROUPS:
            bounds = b"", keys.COMMIT_NUMBER  # That key follows those of all groups.
            groups = [*self._deleted, *self._paged]
        else:
            bounds = keys.group_bounds(group_id)
            groups = [group_id]
        # Deletions during the compaction must count toward the next one.
        dropped = Counter({group: self._deleted[group] for group in groups})
        usages = [self._paged[group].usage for group in set(groups) & set(self._paged)]
        with self._step(min(self._files.compaction_bytes(), live_bytes)):
            for usage in usages:
                usage.deleted_pages = 0
            await self._files.compact_range(*bounds, is_forced=False)
        self._deleted -= dropped
        if group_id == _ALL_GROUPS:
            self._compacted_all_in = self._round

    async def _rewrite_blobs(self, thresholds: _Thresholds) -> bool:
        """Takes a step of the second kind if one is due, and returns whether another may follow.
        Raises NotEnoughSpace or StorageError."""
        if self._files.garbage_bytes() < thresholds.freed_bytes_min:
            return False
        table_bytes = self._files.compaction_bytes()
        files = _worth_rewriting(await self._files.blob_files(), table_bytes, thresholds)
        if not files:
            return False
        # The rest is left for replication, and for compactions that RocksDB starts meanwhile.
        budget_bytes = (self.space.spare_bytes(Purpose.COMPACTION) - table_bytes) // 3
        if self._files.pinned_bytes() > max(0, budget_bytes):
            return False  # Until a backup or a catch-up ends, each step would only take space.
        # If it can, a step stays above the levels at which the node stops accepting or replicating.
        for purpose in (Purpose.MOVE, Purpose.CATCH_UP):
            margin_bytes = self.space.spare_bytes(purpose) - table_bytes
            if margin_bytes >= files[0].live_bytes:
                budget_bytes = min(budget_bytes, margin_bytes * 3 // 4)
        sums = list(accumulate(file.live_bytes for file in files))
        count = max(1, bisect_right(sums, budget_bytes))
        with self._step(table_bytes + sums[count - 1]):
            await self._files.rewrite_blobs(files[count - 1].number)
        remaining = await self._files.blob_files()
        return count < len(files) and files[0] not in remaining

    @contextmanager
    def _step(self, needed_bytes: int) -> Iterator[None]:
        before = self._files.stored_bytes()
        with self.space.claim(needed_bytes, Purpose.COMPACTION):
            yield
        after = self._files.stored_bytes()
        if before - after >= _GARBAGE_BYTES_MIN:
            logger.info("compaction: the files had %d bytes and have %d now", before, after)


def _worth_rewriting(
    files: Sequence[BlobFile], table_bytes: int, thresholds: _Thresholds
) -> Sequence[BlobFile]:
    """Returns the oldest files up to the one at which the gain most exceeds the cost, which
    includes `table_bytes`. RocksDB cannot rewrite a file without all older ones."""
    best_count = 0
    best_surplus = 0
    freed_bytes = 0
    rewritten_bytes = table_bytes
    for count, file in enumerate(files, 1):
        freed_bytes += file.garbage_bytes
        rewritten_bytes += file.live_bytes
        surplus = freed_bytes * thresholds.blob_ratio_max - rewritten_bytes
        if surplus > best_surplus and freed_bytes >= thresholds.freed_bytes_min:
            best_count = count
            best_surplus = surplus
    return files[:best_count]
