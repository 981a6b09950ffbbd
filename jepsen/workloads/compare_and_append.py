"""Appends that only count at the offset that their sender expects. By generated stubs, since the
client library sends in order instead."""

from __future__ import annotations

from itertools import count

from jepsen.clients.stubs import Stubs, record_batch
from jepsen.workloads.workload import NotDone, Workload, together
from quorumq.v1 import messaging_pb2

TOPIC = "compare-and-append"
PROCESSES = 15
TIMEOUT_S = 10.0


class CompareAndAppendWorkload(Workload):
    """Several processes want the same place in a partition, and one gets it."""

    async def set_up(self) -> None:
        self._values = count()
        self._ends = dict.fromkeys(range(self.options.partitions), 0)  # as far as anybody knows
        async with await self.cluster.connect_as_root() as client:
            await self.create_topic(client, TOPIC)

    async def run(self) -> None:
        await together(*(self.keep_going(self._append) for _ in range(PROCESSES)))

    async def finish(self) -> None:
        await self.read_replicas(TOPIC)

    async def _append(self) -> None:
        process = self.recorder.new_process()
        stubs = self.stubs()
        try:
            async for _ in self.pace(PROCESSES):
                partition = self.random.choice(list(self._ends))
                try:
                    await self._append_one(process, stubs, partition)
                except NotDone:
                    await self._look(partition)
        finally:
            await stubs.close()

    async def _append_one(self, process: int, stubs: Stubs, partition: int) -> None:
        value, expected = next(self._values), self._ends[partition]
        wanted = {"partition": partition, "expected_offset": expected, "value": value}
        request = messaging_pb2.ProduceRequest(
            topic=TOPIC,
            partition=partition,
            batch=record_batch([b"%d" % value]),
            expected_next_offset=expected,
        )

        async def append() -> dict[str, int]:
            stored = await stubs.call("Produce", request, timeout_s=TIMEOUT_S)
            self._ends[partition] = max(self._ends[partition], stored.base_offset + 1)
            return {**wanted, "offset": stored.base_offset}

        await self.operate(process, "append", wanted, append)

    async def _look(self, partition: int) -> None:
        """Somebody was faster, perhaps one whose outcome nobody knows."""
        async with await self.cluster.connect() as client:
            found = await client.admin.list_offsets(TOPIC, {partition: "latest"})
        self._ends[partition] = max(self._ends[partition], found[partition].offset)
