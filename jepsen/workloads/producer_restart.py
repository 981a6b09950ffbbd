"""Producers with a name, whose processes die and are followed by others."""

from __future__ import annotations

import asyncio
from itertools import count

import quorumq
from jepsen.workloads.workload import ProcessEnded, Workload, together

TOPIC = "producer-restart"
NAMES = 8
TIMEOUT_MS = 10_000
NEXT_S = (0.5, 4.0)  # until somebody else opens the name


class ProducerRestartWorkload(Workload):
    """Who opens a name does not wait for the one who had it: that one may still be sending, and has
    to be refused from then on."""

    async def set_up(self) -> None:
        self._values = count()
        async with await self.cluster.connect_as_root() as client:
            await self.create_topic(client, TOPIC)

    async def run(self) -> None:
        await together(*(self._follow_each_other(f"producer-{n}") for n in range(NAMES)))

    async def finish(self) -> None:
        await self.read_replicas(TOPIC)

    async def _follow_each_other(self, name: str) -> None:
        async with asyncio.TaskGroup() as tasks:
            while not self.stopping:
                tasks.create_task(self._produce(self.recorder.new_process(), name))
                await asyncio.sleep(self.random.uniform(*NEXT_S))

    async def _produce(self, process: int, name: str) -> None:
        """Until it is refused, or an outcome is unknown."""
        try:
            async with await self.cluster.connect() as client:
                producer = client.producer(
                    TOPIC,
                    name=name,
                    linger_ms=0,
                    delivery_timeout_ms=TIMEOUT_MS,
                    open_timeout_ms=TIMEOUT_MS,
                )

                async def open_name() -> dict[str, object]:
                    await producer.start()
                    last = {p: at.last_sequence for p, at in producer.opened.items()}
                    return {"name": name, "last_sequences": last}

                try:
                    await self.operate(process, "open", {"name": name}, open_name)
                    async for _ in self.pace(NAMES):
                        await self._send(process, producer)
                finally:
                    producer.abort()
        except ProcessEnded, quorumq.QuorumqError:
            return

    async def _send(self, process: int, producer: quorumq.Producer) -> None:
        partition, value = self.random.randrange(self.options.partitions), next(self._values)

        async def send() -> object:
            stored = await producer.send_and_wait(b"%d" % value, partition=partition)
            return [["send", partition, [stored.offset, value]]]

        await self.operate(process, "send", [["send", partition, value]], send)
