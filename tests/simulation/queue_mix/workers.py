"""Provides consumers that settle, stall and crash at random, over Consume and over Pull."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from random import Random
from typing import Any

from cluster.tasks import TaskGroup
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.errors import QuorumqError
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, settlement
from tests.simulation.queue_mix.mix import Mix
from tests.simulation.queue_mix.model import Job


class Worker:
    """Processes records until it is cancelled. Without `features`, it acknowledges promptly.

    `session_id` is empty while the worker does not ask for records.
    """

    def __init__(
        self, cluster: SimCluster, mix: Mix, jobs: list[list[Job]], random: Random, window: int
    ) -> None:
        self.window = self.window_max = window
        self.window_bytes = random.choice([0, 1, 200]) if mix.has("byte_windows") else 0
        self.paused: list[int] = []
        self.partitions = list(range(mix.partitions))
        self.session_id = ""
        self.deliveries = 0
        self.features = mix.features
        self._cluster = cluster
        self._mix = mix
        self._jobs = jobs
        self._random = random
        # Stalls show when a reliable worker is idle beside one that is stuck or keeps crashing.
        self._slow_chance = random.choice([0.0, 0.1, 0.8])
        self._crash_chance = random.choice([0.02, 0.3])

    async def run(self) -> None:
        while True:
            with suppress(CallFailed, QuorumqError):
                await self._work()
            self.session_id = ""
            await asyncio.sleep(0.05)

    async def _work(self) -> None:
        raise NotImplementedError

    def _any_node(self) -> int:
        return self._random.choice([n for n, node in self._cluster.nodes.items() if node.is_up])

    def _draws(self, feature: str, chance: float) -> bool:
        return feature in self.features and self._random.random() < chance

    async def _process(self, delivery: pb.Delivery) -> list[pb.Settlement]:
        self.deliveries += 1
        received_ms, settlements = self._cluster.clock.wall_ms(), []
        is_slow = self._draws("slow_jobs", self._slow_chance)
        await asyncio.sleep(8.0 if is_slow else self._random.choice([0.0, 0.01, 0.2]))
        for offset in (n for one in delivery.ranges for n in range(one.first, one.last + 1)):
            job, action = self._jobs[delivery.partition][offset], self._draw_action()
            assert job.is_wanted, f"{job} does not match the filters"
            assert job.due_at_ms <= received_ms, f"{job} was delivered at {received_ms}"
            job.was_acknowledged |= not action
            settlements.append(settlement(delivery, [(offset, offset)], **action))
        return settlements

    def _draw_action(self) -> dict[str, Any]:
        if self._draws("dead_letters", 0.2):
            return {"dead_letter": pb.DeadLetter()}
        if self._draws("retries", 0.2):
            return {"retry": self._random.choice([pb.Retry(), pb.Retry(delay_ms=4_000)])}
        return {"release": pb.Release()} if self._draws("retries", 0.1) else {}


class StreamWorker(Worker):
    """Keeps a Consume stream open and processes its deliveries concurrently."""

    async def _work(self) -> None:
        while await self._consume():
            pass

    async def _consume(self) -> bool:
        """Serves one stream, and returns whether the next one resumes its session."""
        self.paused, resumes = [], False
        consumer = SimConsumer(
            self._cluster,
            self._any_node(),
            session_id=self.session_id or None,
            window_records=self.window,
            window_bytes=self.window_bytes,
            partitions=self.partitions,
            priority=self._random.choice([0, 3, 5]) if self._mix.has("consumer_priority") else 0,
            session_timeout_ms=5_000,
        )
        async with consumer, TaskGroup("jobs") as tasks:
            while consumer.error is None and not (
                consumer.received and self._draws("crashes", self._crash_chance)
            ):
                if consumer.opened is not None:
                    self.session_id = consumer.opened.session_id
                    await self._adjust(consumer)
                    if resumes := self._draws("reconnects", 0.004):
                        break
                while consumer.received:
                    tasks.start(self._settle(consumer, consumer.received.pop(0)), name="job")
                await asyncio.sleep(0.03)
            tasks.cancel()
        return resumes

    async def _adjust(self, consumer: SimConsumer) -> None:
        """Changes the window and the paused partitions at random, or restores them."""
        is_fixed = "resizing" not in self.features
        if self._draws("resizing", 0.01) or (is_fixed and self.window < self.window_max):
            self.window = self.window_max
            if not is_fixed:
                self.window = self._random.choice([0, 1, self.window_max])
            await consumer.say(set_window={"window_records": self.window})
        if self.paused and ("pauses" not in self.features or self._draws("pauses", 0.01)):
            await consumer.say(resume={"partitions": self.paused})
            self.paused = []
        elif not self.paused and self._draws("pauses", 0.01):
            self.paused = [self._random.choice(self.partitions)]
            await consumer.say(pause={"partitions": self.paused})

    async def _settle(self, consumer: SimConsumer, delivery: pb.Delivery) -> None:
        settlements = await self._process(delivery)
        with suppress(CallFailed):
            await consumer.settle(settlements)


class PullWorker(Worker):
    """Sends one long poll after another."""

    async def _work(self) -> None:
        self.session_id = f"pull-{self._random.getrandbits(32)}"
        request = pb.PullRequest(
            topic="t",
            subscription="q",
            request_id=self.session_id,
            partitions=self.partitions,
            max_records=self.window,
            max_bytes=self.window_bytes,
            wait_ms=20_000,
            lease_ms=4_000,
        )
        answer = await ask(self._cluster, self._any_node(), methods.PULL, request, timeout_s=30.0)
        self.session_id = ""
        if answer.deliveries and not self._draws("crashes", self._crash_chance):
            results = await asyncio.gather(*map(self._process, answer.deliveries))
            ack = pb.AckRequest(topic="t", subscription="q", settlements=itertools.chain(*results))
            await ask(self._cluster, self._any_node(), methods.ACK, ack)
