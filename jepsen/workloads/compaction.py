"""Overwrites and deletes the keys of a compacted topic, while a queue consumes every record."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, ClassVar

from jepsen.clients.consumers import LibrarySession, SessionClient, number_of
from jepsen.workloads.consuming import QueueWorkload
from jepsen.workloads.workload import LIBRARY, ProcessEnded, retry, together

# The range of keys moves on, so that most deletions are final and a returning key is noticed.
LIVE_KEYS, WRITES_PER_KEY = 40, 10
TOMBSTONES = 0.2  # of the writes
TOMBSTONE_RETENTION_MS = 2_000
SCAN_PAUSE_S = 0.5
COMPACTED_WITHIN_S = 60.0
AT_REST_WITHIN_S = 20.0


class CompactionWorkload(QueueWorkload):
    """Failed records stay unsettled for a while among settled ones, which compaction must respect.
    Another process scans the partitions from their beginning."""

    client = LIBRARY
    topic = "compaction"
    sessions = 3
    # Frequent checkpoints make the nodes reclaim disk space and catch up from compacted logs.
    node_settings: ClassVar[Mapping[str, object]] = {
        "retention_interval_ms": 500,
        "checkpoint_entries_max": 200,
    }
    topic_settings: ClassVar[Mapping[str, Any]] = {
        "compaction": True,
        "tombstone_retention_ms": TOMBSTONE_RETENTION_MS,
    }

    async def set_up(self) -> None:
        self._delivered_tombstones: dict[int, set[int]] = {}  # offsets by partition
        await super().set_up()

    async def run(self) -> None:
        await together(super().run(), self.keep_going(self._keep_scanning))

    async def finish(self) -> None:
        with suppress(ProcessEnded):  # The history records the failure.
            await self._drain(self.recorder.new_process())
        with suppress(TimeoutError):  # The verdict is unknown if nothing was compacted.
            async with asyncio.timeout(COMPACTED_WITHIN_S):
                await self._wait_for_compaction()
        # Replicas can be compared only while they do not change.
        async with await self.cluster.connect_as_root() as client:
            await retry(lambda: client.admin.alter_topic(self.topic, compaction=False))
        with suppress(TimeoutError):  # The checker reports replicas that still differ.
            async with asyncio.timeout(AT_REST_WITHIN_S):
                await self._wait_for_rest()
        await self.read_replicas(self.topic)

    def _new_record(self, producer: int) -> dict[str, Any]:
        value = next(self._values)
        record = {"value": value, "key": value // WRITES_PER_KEY + self.random.randrange(LIVE_KEYS)}
        if self.random.random() < TOMBSTONES:
            record["tombstone_ms"] = TOMBSTONE_RETENTION_MS
        return record

    async def _receive(self, process: int, session: SessionClient, lease_ms: int) -> list[int]:
        """Also records the offsets, because nothing else reveals those of indeterminate writes."""
        assert isinstance(session, LibrarySession)
        values = await super()._receive(process, session, lease_ms)
        records = [session.held(value) for value in values]
        for record in records:
            if record.value is None:
                self._delivered_tombstones.setdefault(record.partition, set()).add(record.offset)
        if places := [[r.partition, r.offset, int(number_of(r))] for r in records]:
            self.recorder.write(process, "invoke", "locate", None)
            self.recorder.write(process, "ok", "locate", places)
        return values

    async def _keep_scanning(self) -> None:
        await asyncio.sleep(SCAN_PAUSE_S)
        await self._scan(self.random.randrange(self.partitions))

    async def _wait_for_compaction(self) -> None:
        """Returns when every partition has lost one of its tombstones."""
        for partition, offsets in self._delivered_tombstones.items():
            while True:
                with suppress(ProcessEnded):
                    if offsets - {offset for offset, _ in await self._scan(partition)}:
                        break
                await asyncio.sleep(SCAN_PAUSE_S)

    async def _wait_for_rest(self) -> None:
        """Waits out a pass that was proposed before compaction was switched off."""
        ends, replicas = await self.end_offsets(self.topic), await self.replicas_of(self.topic)
        previous: set[object] = set()
        while True:
            contents: set[object] = {
                (partition, *await self.replica_records(self.topic, partition, node, worker, end))
                for partition, node, worker in replicas
                if (end := ends.get(partition)) is not None
            }
            if contents == previous and len(contents) == len(ends):
                return
            previous = contents
            await asyncio.sleep(SCAN_PAUSE_S)

    async def _scan(self, partition: int) -> list[list[int]]:
        async def scan() -> dict[str, Any]:
            found = await self._read_partition(partition)
            return {"partition": partition, "records": [[at, int(value)] for at, value in found]}

        process = self.recorder.new_process()
        scanned = await self.operate(process, "scan", {"partition": partition}, scan)
        return list(scanned["records"])

    async def _read_partition(self, partition: int) -> list[tuple[int, bytes]]:
        async with await self.cluster.connect() as client:
            reader = client.reader(self.topic, partitions=[partition], follow=False)
            return [(record.offset, number_of(record)) async for record in reader]
