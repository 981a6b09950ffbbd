"""Merges the readable parts of a database's files into the newest surviving version of each row.

Sequence numbers decide which version is the newest, so RocksDB's manifest is not needed. Where a
version is lost, an older one or a deleted row can appear instead. The modules that interpret the
rows therefore check them against each other.
"""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from cluster.interfaces import CorruptRow
from node.store.salvage.checksums import Damage
from node.store.salvage.tables import BLOB, RANGE_DELETION, VALUE, Table, Version, read_blob
from node.store.salvage.wal import read_batches
from node.store.storage.data_key import DataKey, check_key
from node.store.storage.durability import DurableMark
from node.store.storage.folder import ENGINE, MARK, PRESERVED_LOGS
from node.store.storage.keys import COMMIT_NUMBER
from node.store.storage.value_cipher import DATA_KEY_ID, ValueCipher


class SurvivingRows:
    """Reads the database in a data directory without changing it. Raises OSError.

    `lost_batches` counts the latest durable writes that are known to be missing. `superseded` has
    the writes in the logs that the tables have replaced.
    """

    def __init__(self, directory: Path, damage: Damage, data_key: DataKey | None = None) -> None:
        self._directory = directory
        self._data_key = data_key
        self.cipher: ValueCipher | None = None
        if data_key is not None:
            self.cipher = ValueCipher(data_key.key, has_clear_text=data_key.has_clear_text)
        self._damage = damage
        self._tables = [Table(path, damage) for path in (directory / ENGINE).glob("*.sst")]
        # The row with the batch number sorts almost last in each table.
        last_versions = (version for table in self._tables for version in table.last_versions())
        flushed = max(map(_batch_number, last_versions), default=0)
        self._logged: list[Version] = []  # the writes that only the write-ahead logs have
        self.superseded: list[Version] = []
        numbers = self._read_logs(flushed)
        last_number = max(flushed, self._marked_number(), *numbers)
        self.lost_batches = last_number - flushed - len(numbers)

    def _read_logs(self, flushed: int) -> set[int]:
        """Reads the write-ahead logs, and returns the numbers of the batches above `flushed`."""
        numbers = set[int]()
        # A failed open has deleted the logs, but they were linked into another directory before.
        for name in (ENGINE, PRESERVED_LOGS):
            for path in (self._directory / name).glob("*.log"):
                for batch in filter(None, read_batches(path, self._damage)):
                    number = _batch_number(batch[-1])
                    if number <= flushed:
                        # Merging it could revive a row whose deletion the tables have dropped.
                        self.superseded += batch
                    elif number not in numbers:
                        numbers.add(number)
                        self._logged += batch
        return numbers

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the keys and values in order. Raises StartupError near the end if the database
        needs another data key."""
        for key, value in self._stored():
            if key == DATA_KEY_ID:
                check_key(self._directory, self._data_key, value)
                continue
            try:
                yield key, self.cipher.open(key, value) if self.cipher else value
            except CorruptRow:
                self._damage.note(self._directory / ENGINE, "a value fails authentication")

    def _stored(self) -> Iterator[tuple[bytes, bytes]]:
        deletions = _RangeDeletions(
            [version for table in self._tables for version in table.range_deletions]
            + [version for version in self._logged if version.kind == RANGE_DELETION]
        )
        logged = sorted(version for version in self._logged if version.kind != RANGE_DELETION)
        merged = heapq.merge(logged, *(table.versions() for table in self._tables))
        for key, versions in groupby(merged, attrgetter("key")):
            newest = next(versions)
            if key == COMMIT_NUMBER or deletions.cover(newest):
                continue
            if newest.kind == VALUE:
                yield key, newest.value
            elif newest.kind == BLOB:
                value = read_blob(self._directory / ENGINE, newest, self._damage)
                if value is not None:
                    yield key, value

    def _marked_number(self) -> int:
        """Returns the number of the last batch that was known to be durable, or else 0."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            return DurableMark.read(self._directory / MARK)
        self._damage.note(self._directory / MARK, "it is unknown whether the last writes are lost")
        return 0


class _RangeDeletions:
    """Tests versions, in the order of their keys, against the ranges that were deleted."""

    def __init__(self, deletions: Iterable[Version]) -> None:
        self._ahead = sorted(deletions, reverse=True)  # the ranges that begin after the last key
        # The other ranges as (negated sequence, end), in a heap with the newest on top.
        self._begun: list[tuple[int, bytes]] = []

    def cover(self, version: Version) -> bool:
        """Returns whether a later range deletion has deleted the version."""
        while self._ahead and self._ahead[-1].key <= version.key:
            deletion = self._ahead.pop()
            heapq.heappush(self._begun, (deletion.negated_sequence, deletion.value))
        while self._begun:
            negated_sequence, end = self._begun[0]
            if version.key < end:
                return negated_sequence < version.negated_sequence
            heapq.heappop(self._begun)
        return False


def _batch_number(version: Version) -> int:
    """Returns the batch number in the row with which every batch ends, and 0 for other rows."""
    return int.from_bytes(version.value) if version.key == COMMIT_NUMBER else 0
