"""Reads the stored records of several partitions in the order of their append times."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager

from node.base.records.merging import Ranked, merged
from node.cli.framework import failures
from quorumq import Client, ReadBatch, Reader, Start
from quorumq.errors import Corrupt, QuorumqError, RecordTooLarge
from quorumq.v1.messaging_pb2 import PartitionGrowth

# The partitions share this memory. Each reads its share at a time, and holds no stream in between.
_BUFFERED_BYTES = 64 << 20
_RECORD_OVERHEAD_BYTES = 512

_Item = ReadBatch | QuorumqError


class MergedReader:
    """Has the `positions` at the start, and `batches` like those of a Reader."""

    def __init__(self, positions: dict[int, int], items: Ranked[_Item]) -> None:
        self.positions = positions
        self._items = items

    async def batches(self) -> AsyncIterator[ReadBatch]:
        """Raises Corrupt or RecordTooLarge for an unreadable record. Another call continues."""
        async for _, item in self._items:
            if isinstance(item, QuorumqError):
                raise item
            yield item


@asynccontextmanager
async def read_by_time(
    client: Client, reader: Reader, open_reader: Callable[..., Reader]
) -> AsyncIterator[Reader | MergedReader]:
    """Reads what `reader` would, which must not follow. `open_reader` takes `partitions` and
    `start`, and returns another such reader of the topic."""
    async with reader:
        starts = reader.positions
        if len(starts) == 1:
            yield reader
            return
    ends = await client.admin.list_offsets(reader.topic, dict.fromkeys(starts, "latest"))
    firsts = await client.admin.list_offsets(reader.topic, starts)
    growths = (await client.admin.metadata(reader.topic)).topics[0].growths
    unread = [partition for partition in starts if starts[partition] < ends[partition].offset]
    sources = []
    for partition in unread:
        offsets = range(starts[partition], ends[partition].offset)
        items = _items(open_reader, partition, offsets, _BUFFERED_BYTES // len(unread))
        bound = _growths_before(growths, partition, offsets.start), firsts[partition].time_ms
        sources.append((bound, _ranked(items, growths)))
    async with aclosing(merged(sources)) as all_items:
        yield MergedReader(starts, all_items)


async def _ranked(items: AsyncIterator[_Item], growths: Sequence[PartitionGrowth]) -> Ranked[_Item]:
    async for item in items:
        if isinstance(item, QuorumqError):
            yield (), item
        elif len(item):
            grown = _growths_before(growths, item.partition, item.offsets[0])
            yield (grown, item.append_time_ms, item.partition), item


def _growths_before(growths: Sequence[PartitionGrowth], partition: int, offset: int) -> int:
    """Returns how often the topic had grown when it stored a record. This outranks the append
    time, so that a key that moves keeps its order even if the leaders' clocks differ."""
    boundaries = (growth.boundary_offsets for growth in growths)
    return sum(partition >= len(offsets) or offset >= offsets[partition] for offsets in boundaries)


async def _items(
    open_reader: Callable[..., Reader], partition: int, offsets: range, bytes_max: int
) -> AsyncIterator[_Item]:
    position = offsets.start
    while position < offsets.stop:
        async with open_reader(partitions=[partition], start=position) as reader:
            items, has_ended = await _read_some(reader, offsets.stop, bytes_max)
            position = offsets.stop if has_ended else reader.position(partition)
        for item in items:
            yield item


async def _read_some(reader: Reader, end: int, bytes_max: int) -> tuple[list[_Item], bool]:
    """Returns about `bytes_max` of a partition, and whether that is all it has below `end`."""
    items: list[_Item] = []
    size = 0
    while size < bytes_max:
        try:
            async for batch in reader.batches():
                batch.cut(0, end)
                items.append(batch)
                size += sum(len(value or b"") + _RECORD_OVERHEAD_BYTES for value in batch.values())
                if size >= bytes_max or batch.next_offset >= end:
                    return items, batch.next_offset >= end
            return items, True
        except (Corrupt, RecordTooLarge) as error:
            items.append(error)
            size += _RECORD_OVERHEAD_BYTES
    return items, False


async def warn_of_transactions(
    client: Client, topic: str, partitions: Iterable[int] | None = None
) -> bool:
    """Returns whether open transactions keep a reader from the end of some of these partitions,
    by default of any."""
    if partitions is None:
        partitions = range((await client.admin.metadata(topic)).topics[0].partition_count)
    queries: dict[int, Start] = dict.fromkeys(partitions, "latest")
    # In this order, records that arrive between the two calls are not taken for uncommitted ones.
    ends = await client.admin.list_offsets(topic, queries, include_uncommitted=True)
    stable = await client.admin.list_offsets(topic, queries)
    held = [f"{at}:{stable[at].offset}" for at in queries if stable[at].offset < ends[at].offset]
    if held:
        failures.warn(
            f"open transactions hold back the records from {', '.join(held)} on;"
            " see `quorumq transaction list`"
        )
    return bool(held)
