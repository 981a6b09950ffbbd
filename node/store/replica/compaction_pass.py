"""Finds the records of one partition that key compaction can remove, and proposes their removal.

A pass consists of rounds. Each round maps the next keys to their latest offsets, until the map is
full, and then sweeps the partition from its start for the records that these supersede.

A record that a queue or a redrive still needs is *held*, and a later pass tries again. A tombstone
(a record that deletes its key) is removed only when it has expired and no older record of its key
is held. Its expiry counts from the round that left it as the only record of its key.

A redriven copy (a dead letter returned to its queue, in a batch marked ADDRESSED) is invisible to
other readers. It therefore supersedes no record, and never counts as an expired tombstone.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice

from node.base.records.sparse import keyed_records
from node.base.work.pace import BACKGROUND_PAUSE_S, pause_if_due
from node.partition.cleanup.compacted import CHUNK_OFFSETS
from node.partition.commands import ADDRESSED, UNSTAMPED, Compact, EndCompaction, RecordsCompacted
from node.partition.offset_bits import bits_at, range_bits
from node.store.replica.rows import row_bytes, row_features
from node.store.replica.store import PartitionStore
from node.store.storage.record_index import RecordRow

KEYS_MAX = 200_000  # in the map of one round
_DIGEST_BYTES = 16
_ROWS_PER_READ = 100
_RECORDS_PER_SLICE = 2_000

# The position of a record in its batch, its key, and whether it is a tombstone.
_Keyed = tuple[int, bytes, bool]
Submit = Callable[[Compact | EndCompaction], Awaitable[RecordsCompacted]]


@dataclass(slots=True)
class _Chunk:
    """The removals among CHUNK_OFFSETS consecutive offsets, which become one Compact command."""

    base: int = -CHUNK_OFFSETS  # the first offset; by default the chunk contains no record
    removable: int = 0  # a bit for each offset whose record is not held
    removed: list[int] = field(default_factory=list)  # the offsets to remove, relative to `base`
    stored_bytes: int = 0  # the estimated size of their records


class CompactionPass:
    """Compacts the records below `end`. A tombstone has expired if it has been the only record of
    its key since `expired_until_ms`. `submit` stamps and replicates a command."""

    def __init__(
        self, store: PartitionStore, submit: Submit, *, end: int, expired_until_ms: int
    ) -> None:
        progress = store.machine.compaction
        self._store = store
        self._submit = submit
        self._first = progress.clean_offset  # Earlier passes have mapped the keys below it.
        self._end = end
        # The tombstones below this offset have expired.
        self._expired_offset = progress.expired_offset(expired_until_ms)
        # The command that reports the progress. Each round updates and submits it.
        self._outcome = EndCompaction(
            UNSTAMPED, scanned_offset=0, clean_offset=0, expired_until_ms=expired_until_ms
        )
        # The latest offset of each key. It is negated once an older record of the key is held,
        # which saves a second table of up to KEYS_MAX keys.
        self._latest: dict[bytes, int] = {}
        self._clean_limit = max(end, self._first)  # where the next pass must begin, at the latest
        self._chunk = _Chunk()
        self._was_refused = False  # The state machine kept a record that this pass proposed.

    async def run(self) -> None:
        """Runs all rounds. Raises CorruptEntry, CorruptRow, and whatever `submit` raises."""
        first = self._first
        outcome = self._outcome
        while True:
            end = await self._map_keys(first)
            await self._sweep(end)
            outcome.scanned_offset = end
            outcome.clean_offset = min(end, self._clean_limit)
            if self._was_refused:  # a queue was opened or moved back, or the state is full
                await self._submit(EndCompaction(UNSTAMPED, self._end, 0, has_held_records=True))
                return
            await self._submit(outcome)
            if end >= self._end:
                return
            # Tombstones below `first` have been dealt with, and later ones are too young.
            first = end
            self._expired_offset = 0

    async def _map_keys(self, first: int) -> int:
        """Fills the map from `first` on, and returns the offset that it has reached."""
        latest = self._latest = {}
        async for row, records in self._keyed_slices(first, self._end):
            if row_features(row) & ADDRESSED:
                continue
            base_offset = row.base_offset
            for position, key, _ in records:
                if len(key) >= _DIGEST_BYTES:
                    key = _digest(key)
                if len(latest) >= KEYS_MAX and key not in latest:
                    return base_offset + position
                latest[key] = base_offset + position
        return max(first, self._end)

    async def _sweep(self, end: int) -> None:
        """Proposes the removal of the superseded records and the expired tombstones below `end`."""
        latest = self._latest
        outcome = self._outcome
        async for row, records in self._keyed_slices(0, end):
            base_offset = row.base_offset
            is_redriven = row_features(row) & ADDRESSED
            size = row_bytes(row)
            count = row.record_count
            for position, key, is_tombstone in records:
                if len(key) >= _DIGEST_BYTES:
                    key = _digest(key)
                offset = base_offset + position
                signed_offset = latest.get(key, 0)
                latest_offset = abs(signed_offset)
                is_superseded = latest_offset > offset
                is_expired = is_tombstone and not is_redriven and offset < self._expired_offset
                if not is_superseded and not is_expired:
                    outcome.has_tombstones |= is_tombstone and offset >= self._first
                    continue
                is_beyond_chunk = offset - self._chunk.base >= CHUNK_OFFSETS
                if is_beyond_chunk and not await self._start_chunk(offset):
                    return
                chunk = self._chunk
                bit = offset - chunk.base
                is_older_held = signed_offset < 0
                is_removable = (chunk.removable >> bit) & 1
                if is_tombstone and is_older_held:  # Its removal would revive the older record.
                    self._hold(offset)
                elif is_removable:
                    chunk.removed.append(bit)
                    # An equal share of the batch, rounded so that the shares add up to its size.
                    chunk.stored_bytes += size * (position + 1) // count - size * position // count
                elif is_superseded:  # A later pass must map the superseding record again.
                    latest[key] = -latest_offset
                    self._hold(latest_offset)
                else:  # A later pass finds an expired tombstone without mapping its key.
                    self._hold(self._clean_limit)
        await self._flush()

    def _hold(self, clean_limit: int) -> None:
        """Notes that a record is held, so a later pass must map the keys from `clean_limit` on."""
        self._outcome.has_held_records = True
        self._clean_limit = min(self._clean_limit, clean_limit)

    async def _start_chunk(self, offset: int) -> bool:
        """Moves on to the chunk of `offset`. Returns False if the sweep has to end."""
        await self._flush()
        base = offset - offset % CHUNK_OFFSETS
        self._chunk = _Chunk(
            base, self._store.machine.removable(base, range_bits(0, CHUNK_OFFSETS))
        )
        return not self._was_refused

    async def _flush(self) -> None:
        """Proposes the removals of the current chunk."""
        chunk, self._chunk = self._chunk, _Chunk()
        if chunk.removed:
            bits = bits_at(chunk.removed, CHUNK_OFFSETS)
            reply = await self._submit(Compact(UNSTAMPED, chunk.base, bits, chunk.stored_bytes))
            self._was_refused |= reply.held_records > 0

    async def _keyed_slices(
        self, first: int, end: int
    ) -> AsyncIterator[tuple[RecordRow, list[_Keyed]]]:
        """Yields the visible records with keys from `first` to `end`, in slices."""
        store = self._store
        while (first := max(first, store.machine.first_offset)) < end:
            rows = list(islice(store.live_rows(first), _ROWS_PER_READ))
            for row in rows:
                if row.base_offset >= end:
                    return
                # A trim or a reclamation may have deleted the batch since its row was read.
                if visible := self._visible(row, first, end):
                    batch = store.batch(row)
                    records = keyed_records(batch, visible)
                    while record_slice := list(islice(records, _RECORDS_PER_SLICE)):
                        yield row, record_slice
                        await pause_if_due(BACKGROUND_PAUSE_S)
                    await pause_if_due(BACKGROUND_PAUSE_S)
                await pause_if_due(BACKGROUND_PAUSE_S)
            first = rows[-1].next_offset if rows else end
            await asyncio.sleep(0)

    def _visible(self, row: RecordRow, first: int, end: int) -> int:
        """Returns a bit for each record of the batch from `first` to `end` that readers can see."""
        machine = self._store.machine
        base_offset = row.base_offset
        skipped = max(0, first - base_offset)
        bits = machine.stored_bits(base_offset, min(end, row.next_offset) - base_offset)
        if machine.redrives.is_used:
            bits &= machine.redrives.present(base_offset, row.record_count)
        return bits >> skipped << skipped  # clears the bits of the records below `first`


def _digest(key: bytes) -> bytes:
    """Shortens a long key. Shorter keys stand for themselves, so none equals a digest."""
    return blake2b(key, digest_size=_DIGEST_BYTES).digest()
