"""Many clients send to several partitions and poll them: the log as such."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

from jepsen.clients.log import LibraryLogClient, LogClient, StubsLogClient
from jepsen.workloads.workload import STUBS, Workload, together

TOPIC = "log"
PROGRAMS, SENDERS = 4, 25  # each program has so many processes, which share a producer
POLLERS = 4
POLLS = 100  # of one process; then another one begins somewhere else
BACK_MAX = 1000  # so many offsets before the end


class LogWorkload(Workload):
    """Some processes `send` a record at a time, others `assign` themselves partitions and `poll`.
    Values are numbers that never come twice."""

    async def set_up(self) -> None:
        self._values = count()
        self._ends = dict.fromkeys(range(self.options.partitions), 0)  # as far as anybody knows
        async with await self.cluster.connect_as_root() as client:
            await self.create_topic(client, TOPIC)

    async def run(self) -> None:
        await together(
            *(self.keep_going(self._send) for _ in range(PROGRAMS)),
            *(self.keep_going(self._poll) for _ in range(POLLERS)),
        )

    async def finish(self) -> None:
        await self.read_replicas(TOPIC)

    async def _send(self) -> None:
        async with self._client() as client:
            await client.begin_sending()

            async def send_one(process: int) -> None:
                partition, value = self.random.choice(list(self._ends)), next(self._values)

                async def send() -> object:
                    offset = await client.send(partition, b"%d" % value)
                    if offset is not None:
                        self._ends[partition] = max(self._ends[partition], offset + 1)
                    return [["send", partition, [offset, value]]]

                await self.operate(process, "send", [["send", partition, value]], send)

            await self.share(send_one, processes=SENDERS, of=PROGRAMS * SENDERS)

    async def _poll(self) -> None:
        process = self.recorder.new_process()
        back = self.random.randint(0, BACK_MAX)
        starts = {partition: max(0, end - back) for partition, end in self._ends.items()}
        async with self._client() as client:

            async def assign() -> object:
                await client.assign(starts)
                return list(starts)

            async def poll() -> object:
                found = await client.poll()
                records = {p: [[offset, int(v)] for offset, v in of] for p, of in found.items()}
                return [["poll", records]]

            await self.operate(process, "assign", list(starts), assign)
            for _ in range(POLLS):
                if self.stopping:
                    break
                await self.operate(process, "poll", [["poll"]], poll)

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[LogClient]:
        if self.options.client == STUBS:
            client: LogClient = StubsLogClient(self.stubs(), TOPIC)
            try:
                yield client
            finally:
                await client.close()
            return
        async with await self.cluster.connect() as connection:
            client = LibraryLogClient(connection, TOPIC)
            try:
                yield client
            finally:
                await client.close()
