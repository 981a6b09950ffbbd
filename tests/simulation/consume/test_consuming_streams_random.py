"""Programs that share a stream subscription through a storm: nodes die and come back, programs come
and go. As long as they keep their sessions, nothing is processed twice; nothing is ever lost, and
nobody has a partition together with somebody else (invariant 8)."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from quorumq.channel import CallFailed
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.cluster import SimCluster
from tests.simulation.reading_harness import Writer, with_topic
from tests.simulation.stream_harness import StreamConsumer, create_stream

PARTITIONS = 4


class Program:
    """Consumes through one node after the other, and remembers what it processed."""

    def __init__(self, cluster: SimCluster, log: dict[int, list[int]]) -> None:
        self.cluster = cluster
        self.log = log  # by partition: offsets in the order in which they were processed
        self.next: dict[tuple[int, int], int] = {}  # by partition and generation
        self.session_id: str | None = None
        self.is_leaving = False
        self.consumer: ProgramConsumer | None = None
        self.lost_sessions = 0

    async def run(self) -> None:
        """Until it has left in order."""
        while True:
            up = [node.node_id for node in self.cluster.nodes.values() if node.is_up]
            self.consumer = ProgramConsumer(self, self.cluster.random.choice(up))
            try:
                async with self.consumer as consumer:
                    while not consumer.has_ended:
                        await asyncio.sleep(0.05)
                        if self.is_leaving and consumer.opened and not consumer.has_ended:
                            await consumer.close()
            except CallFailed:
                pass  # its node died
            error = self.consumer.error
            if self.is_leaving and error is None and self.consumer.opened:
                return
            if error is not None and error.reason in ("SESSION_EXPIRED", "SESSION_REPLACED"):
                self.session_id = None
                self.lost_sessions += 1
            await asyncio.sleep(0.1)


class ProgramConsumer(StreamConsumer):
    def __init__(self, program: Program, node_id: int) -> None:
        opened: dict[str, Any] = {}
        if program.session_id:
            arrived = [
                pb.LastOffset(partition=partition, generation=generation, next_offset=offset)
                for (partition, generation), offset in program.next.items()
            ]
            opened = {"session_id": program.session_id, "last_offsets": arrived}
        super().__init__(program.cluster, node_id, window_records=20, commits=True, **opened)
        self.program = program

    @property
    def has_ended(self) -> bool:
        return self._reader.done()

    def take(self, response: pb.ConsumeResponse) -> None:
        super().take(response)
        program = self.program
        if response.HasField("opened"):
            program.session_id = response.opened.session_id
        elif response.HasField("assigned"):
            assigned = response.assigned
            arrived = program.next.get((assigned.partition, assigned.generation), 0)
            if arrived > assigned.position:  # processed, and the commit was lost with the node
                self._processed[assigned.partition] = arrived
        elif response.HasField("delivery"):
            delivery = response.delivery
            key = (delivery.partition, delivery.generation)
            first = max(delivery.base_offset, program.next.get(key, 0))
            program.log[delivery.partition] += range(first, delivery.next_offset)
            program.next[key] = max(first, delivery.next_offset)
            self._processed[delivery.partition] = program.next[key]


async def storm(cluster: SimCluster, random: Random) -> None:
    """One node at a time, so that there is always a majority."""
    for _ in range(4):
        await asyncio.sleep(random.uniform(0.0, 2.0))
        node = random.choice(list(cluster.nodes.values()))
        fault = random.choice(["crash", "crash", "stop", "cut off"])
        if fault == "cut off":  # its consumers stay, and it can not ask for them
            cluster.network.isolate(node.node_id, cluster.nodes)
            await asyncio.sleep(random.uniform(0.0, 4.0))
            cluster.network.heal()
        else:
            await (node.crash() if fault == "crash" else node.stop())
            await asyncio.sleep(random.uniform(0.0, 3.0))
            node.start()
        await cluster.until(lambda: len(cluster.brokers()) == 3, "all nodes")
        await asyncio.sleep(1.0)


def random_run(seed: int) -> None:
    async def scenario(cluster: SimCluster) -> None:
        random = Random(seed)
        await create_stream(cluster)
        log: dict[int, list[int]] = {partition: [] for partition in range(PARTITIONS)}
        programs = [Program(cluster, log) for _ in range(4)]
        running = [asyncio.ensure_future(program.run()) for program in programs[:3]]
        storming = asyncio.ensure_future(storm(cluster, random))
        writers = [Writer(cluster, partition) for partition in range(PARTITIONS)]
        while not storming.done():
            for writer in writers:
                await writer.write(random.choice([1, 5]))
            await asyncio.sleep(random.uniform(0.0, 0.2))
            if random.random() < 0.05 and len(running) < len(programs):
                running.append(asyncio.ensure_future(programs[3].run()))
                programs[0].is_leaving = True
        await storming
        for writer in writers:
            written = list(range(len(writer.stored)))
            got = log[writer.partition]
            await cluster.until(
                lambda got=got, written=written: len(got) >= len(written),  # type: ignore[misc]
                f"all of partition {writer.partition}",
            )
            assert sorted(got) == written, f"partition {writer.partition}"
        assert not any(program.lost_sessions for program in programs)
        owners: dict[tuple[int, int], Program] = {}
        for program in programs:
            for key in program.next:
                assert owners.setdefault(key, program) is program, f"{key} had two owners"
            program.is_leaving = True
        await asyncio.wait(running, timeout=30.0)
        for task in running:
            task.result()

    with_topic.run(scenario, seed=seed, partitions=PARTITIONS)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(2))
def test_a_storm_repeats_nothing_and_loses_nothing(seed: int) -> None:
    random_run(seed)
