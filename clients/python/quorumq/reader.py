"""The reader, which reads partitions in order from a chosen position, across leader changes."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Self, SupportsFloat

from quorumq import offsets
from quorumq.arguments import (
    Duration,
    check_name,
    check_positive,
    names_arguments,
    seconds,
    wrong_type,
)
from quorumq.channel import MESSAGE_BYTES_MAX
from quorumq.connection import Connection, TopicRoute
from quorumq.errors import Closed, OffsetOutOfRange, PartitionNotFound, QuorumqError
from quorumq.fetching import Fetched, Fetcher, FetchPosition, PartitionFound, Skipped
from quorumq.offsets import Start
from quorumq.read_batch import ReadBatch
from quorumq.records import Record
from quorumq.tasks import Tasks
from quorumq.v1.messaging_pb2 import PartitionsAdded


class Reader:
    """Reads a topic without a subscription or acknowledgements. Create it with `Client.reader`.

    ```python
    await client.admin.create_topic("prices")
    for price in (b"10", b"11", b"12"):
        await client.send("prices", price)

    async with client.reader("prices", start=1, follow=False) as reader:
        print([record.value async for record in reader])
        print(reader.positions)
    ```

    ```text
    [b'11', b'12']
    {0: 3}
    ```

    Each partition's records are returned once, in offset order. Partitions are not ordered with
    respect to each other, but a reader of all partitions keeps the order of each key when
    partitions are added. Use a reader from one task at a time, with `async with` or `close`.

    An error during iteration does not close the reader, and iterating again continues with what can
    still be read. After RecordTooLarge or Corrupt, the affected records are skipped, but `commit`
    stays in front of them.
    """

    def __init__(
        self,
        connection: Connection,
        topic: str,
        *,
        start: Start | Mapping[int, Start] = "earliest",
        partitions: Sequence[int] | None = None,
        follow: bool = True,
        max_records: int | None = None,
        by_created: bool = False,
        max_message_bytes: int = MESSAGE_BYTES_MAX,
        timeout_ms: Duration = 30_000,
    ) -> None:
        check_name("topic", topic)
        if partitions is not None and not isinstance(partitions, Iterable):
            raise wrong_type("partitions", "a list of int or None", partitions)
        if max_records is not None and not isinstance(max_records, SupportsFloat):
            raise wrong_type("max_records", "int or None", max_records)
        if not isinstance(max_message_bytes or 0, SupportsFloat):
            raise wrong_type("max_message_bytes", "int", max_message_bytes)
        self.topic = topic
        self.closed = False
        self._connection = connection
        given = list(start.values()) if isinstance(start, Mapping) else [start]
        if any(isinstance(at, int) and at < 0 for at in given):
            raise ValueError(f"offsets begin at 0: start={start!r}")
        self._start = start
        self._wanted = partitions
        self._follow = follow
        self._left = max_records
        self._by_created = by_created
        self._max_message_bytes = max_message_bytes
        self._timeout_s = seconds("timeout_ms", timeout_ms)
        self._route: TopicRoute | None = None
        self._fetcher: Fetcher | None = None
        self._starting: asyncio.Task[None] | None = None
        self._tasks = Tasks(lambda _name, _error: None)  # `start` raises what it fails with
        self._positions: dict[int, int] = {}
        self._first_skipped: dict[int, int] = {}  # offsets by partition
        self._batch: ReadBatch | None = None  # being handed out record by record
        self._records_left: Iterator[Record] = iter(())  # of it
        self._last: Record | None = None  # that was handed out

    async def start(self) -> Self:
        """Looks up the start offsets and begins to fetch. Entering or iterating calls this.

        Cancelling the caller does not cancel startup. A reader that follows from "earliest" can
        start without a partition leader, and its positions are 0 until records arrive.

        Raises:
            TopicNotFound, PartitionNotFound: The topic or a partition does not exist.
            OffsetOutOfRange: A start offset is beyond the end of its partition. With `follow`,
                iteration raises this instead.
            Unavailable: The cluster was unavailable for the reader's `timeout_ms`.
            Closed: The reader has been closed.
        """
        if self._fetcher is None or self.closed:
            self._check_open()
            if self._starting is None:
                self._starting = self._tasks.start(self._begin(), name=f"start of {self.topic}")
            starting = self._starting
            await asyncio.wait([starting])
            self._check_open()
            if self._starting is starting:
                self._starting = None  # after an error it can be tried again
            starting.result()
        return self

    def position(self, partition: int) -> int:
        """Returns the next offset to read in a partition, after the last record returned.

        Raises KeyError if the reader has not started or does not read that partition.
        """
        batch, last = self._batch, self._last
        if batch is not None and last is not None and last.partition == partition:
            index = bisect_right(batch.offsets, last.offset)
            return batch.offsets[index] if index < len(batch) else batch.next_offset
        return self._positions[partition]

    @property
    def positions(self) -> dict[int, int]:
        """A new dict with the next offset to read in each partition."""
        return {partition: self.position(partition) for partition in self._positions}

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Record:
        for record in self._records_left:  # the next one; next() would cost a try
            self._last = record
            return record
        while True:
            self._leave_batch()
            batch = await self._next_batch()
            if batch is None:
                raise StopAsyncIteration
            if self._left is not None:
                if self._left < len(batch):
                    batch.cut(batch.offsets[0], batch.offsets[self._left])
                self._left -= len(batch)
            self._batch = batch
            self._positions[batch.partition] = batch.next_offset
            self._records_left = iter(batch)
            for record in self._records_left:
                self._last = record
                return record

    async def getmany(self, max_records: int = 500) -> list[Record]:
        """Waits for a record, and returns up to `max_records` records of one partition.

        Returns an empty list when the reader has reached its end.
        """
        check_positive("max_records", max_records)
        async for record in self:
            records = [record, *islice(self._records_left, max_records - 1)]
            self._last = records[-1]
            return records
        return []

    async def batches(self) -> AsyncIterator[ReadBatch]:
        """Yields whole batches, which is faster than iterating over records.

        The last batch is not truncated, so the total can exceed the reader's `max_records`.
        """
        if (rest := self._leave_batch()) is not None:
            self._positions[rest.partition] = rest.next_offset
            yield rest
        while (batch := await self._next_batch()) is not None:
            if self._left is not None:
                self._left = max(0, self._left - len(batch))
            yield batch

    @names_arguments
    async def commit(
        self,
        subscription: str,
        positions: Mapping[int, int] | None = None,
        *,
        metadata: str = "",
    ) -> None:
        """Stores positions in a stream subscription, from which `Admin.positions` returns them.

        Partitions are committed independently. If one fails, its error is raised, and the others
        may have been committed.

        Args:
            subscription: An existing stream subscription of the topic.
            positions: The next offset to read, by partition. The default is the reader's own,
                or the first record that it had to skip.
            metadata: A string to store with each position.
        """
        if self._route is None:
            await self.start()
        assert self._route is not None
        chosen = self.positions | self._first_skipped if positions is None else positions
        await offsets.commit(
            self._connection,
            self.topic,
            subscription,
            chosen,
            topic_id=self._route.topic_id,
            metadata=metadata,
            timeout_s=self._timeout_s,
        )

    async def close(self) -> None:
        """Stops reading. Iteration then raises Closed, but `positions` and `commit` still work."""
        if self._connection.inherited:
            return
        self.closed = True
        self._leave_batch()
        await self._tasks.close()
        if self._fetcher is not None:
            await self._fetcher.close()

    async def __aenter__(self) -> Self:
        try:
            return await self.start()
        except BaseException:
            await self.close()  # nobody else will
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _next_batch(self) -> ReadBatch | None:
        """None at the end. Moves the position behind the batch."""
        if self._left == 0:
            return None
        await self.start()
        fetcher = self._fetcher
        assert fetcher is not None
        while True:
            event = await fetcher.next_event()
            if event is None:
                return None
            if isinstance(event, QuorumqError):
                raise event
            if isinstance(event, Skipped):
                self._first_skipped.setdefault(event.partition, event.offset)
                raise event.error
            if isinstance(event, Fetched):
                return self._parsed(event)
            if isinstance(event, PartitionFound):
                self._positions[event.partition] = 0
            else:
                self._positions[event] = fetcher.next_offset(event)

    def _parsed(self, fetched: Fetched) -> ReadBatch:
        """Raises Corrupt, FeatureNotEnabled; the batch is then skipped."""
        delivery, first, next_offset = fetched
        self._positions[delivery.partition] = next_offset
        try:
            batch = ReadBatch(self.topic, delivery)
        except QuorumqError as error:
            self._first_skipped.setdefault(delivery.partition, first)
            where = f"partition {delivery.partition}, offsets {first} to {next_offset - 1}"
            error.message = f"{where}: {error.message}"
            raise
        if delivery.base_offset < first or next_offset < delivery.next_offset:
            batch.cut(first, next_offset)
        return batch

    def _leave_batch(self) -> ReadBatch | None:
        """Hand out no more records one by one: the position is behind the last one. Returns what is
        left of their batch."""
        batch, last = self._batch, self._last
        self._batch = self._last = None
        self._records_left = iter(())
        if batch is None or last is None:
            return None
        batch.cut(last.offset + 1, batch.next_offset)
        if not len(batch):
            return None
        self._positions[batch.partition] = batch.offsets[0]
        return batch

    def _disown(self) -> None:
        """Disables the copy in a forked child."""
        self.closed = True
        self._records_left = iter(())

    def _check_open(self) -> None:
        if self.closed:
            raise self._connection.inherited or Closed(f"the reader of {self.topic} is closed")

    async def _begin(self) -> None:
        # Only a reader that follows would learn later of partitions that the node has missed.
        confirm_partitions = self._wanted is None and not self._follow
        route = await self._connection.topic(
            self.topic, timeout_s=self._timeout_s, confirm_partitions=confirm_partitions
        )
        wanted = list(range(route.partition_count)) if self._wanted is None else self._wanted
        layout = PartitionsAdded()
        if self._wanted is None:
            layout = PartitionsAdded(partition_epoch=route.partition_epoch, growths=route.growths)
        starts = self._start if isinstance(self._start, Mapping) else {}
        common: Start = "earliest" if isinstance(self._start, Mapping) else self._start
        for partition in [*wanted, *starts]:
            if not 0 <= partition < route.partition_count:
                raise PartitionNotFound(f"topic {self.topic} has no partition {partition}")
        begin_at = {p: starts.get(p, common) for p in wanted}
        if self._follow:  # from 0 on a node gives what is not trimmed
            begin_at = {p: 0 if at == "earliest" else at for p, at in begin_at.items()}
        begins = await self._offsets(route, begin_at)
        ends: dict[int, int] = {}
        if not self._follow:
            ends = await self._offsets(route, dict.fromkeys(wanted, "latest"))
            for partition, end in ends.items():
                if begins[partition] > end:
                    raise OffsetOutOfRange(
                        f"partition {partition}: start is {begins[partition]}, the end {end}"
                    )
        self._route = route
        self._positions = dict(begins)
        self._fetcher = Fetcher(
            self._connection,
            route,
            {p: FetchPosition(begins[p], ends.get(p), begins[p] == ends.get(p)) for p in wanted},
            layout,
            follow=self._follow,
            max_message_bytes=self._max_message_bytes,
            timeout_s=self._timeout_s,
        )
        self._fetcher.start()

    async def _offsets(self, route: TopicRoute, starts: Mapping[int, Start]) -> dict[int, int]:
        """By partition. Offsets given are taken as they are: a node tells when they are beyond the
        end."""
        asked = {p: start for p, start in starts.items() if not isinstance(start, int)}
        found = {p: start for p, start in starts.items() if isinstance(start, int)}
        if asked:
            results = await offsets.list_offsets(
                self._connection,
                self.topic,
                asked,
                topic_id=route.topic_id,
                by_created=self._by_created,
                timeout_s=self._timeout_s,
            )
            found |= {partition: result.offset for partition, result in results.items()}
        return {partition: found[partition] for partition in starts}
