"""Runs one mix on a simulated cluster: a backlog, then traffic with faults, then a drain."""

from __future__ import annotations

import asyncio
import math
from random import Random
from typing import Any

import pytest

from cluster.tasks import TaskGroup
from node.base.records.groups import named_group
from node.partition.queues.queue import Queue
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.invariants import check
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.queue_mix.limits import LIMITS, scale_down
from tests.simulation.queue_mix.liveness import LivenessCheck
from tests.simulation.queue_mix.mix import Mix
from tests.simulation.queue_mix.model import Job, check_groups, check_key_order
from tests.simulation.queue_mix.policies import RandomPolicy
from tests.simulation.queue_mix.workers import PullWorker, StreamWorker, Worker
from tests.simulation.queue_workers import check_replicas
from tests.simulation.reading_harness import (
    at,
    batch_of,
    group_of,
    leading_node,
    transfer_leadership,
    with_topic,
)

_ROUNDS = 8


def run_mix(mix: Mix, seed: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        reached = scale_down(patch, mix.limits)
        with_topic.run(
            lambda cluster: _Run(cluster, mix, Random(seed), reached).run(),
            seed=seed,
            partitions=mix.partitions,
        )


class _Run:
    def __init__(self, cluster: SimCluster, mix: Mix, random: Random, reached: set[str]) -> None:
        self._cluster = cluster
        self._mix = mix
        self._random = random
        self._reached = reached
        self._has_dead_letter_topic = False
        self._settings = mix.draw_settings(random)
        self._groups = tuple(group_of(cluster, n) for n in range(mix.partitions))
        self._jobs: list[list[Job]] = [[] for _ in self._groups]
        self._workers = [self._draw_worker(n, window) for n, window in enumerate(mix.windows)]
        self._policy = RandomPolicy(cluster, self._jobs, random)

    async def run(self) -> None:
        cluster, random = self._cluster, self._random
        await create_newest(cluster, **self._settings)
        await self._produce(0, 30)
        async with TaskGroup("mix") as tasks:
            tasks.start(self._watch(), name="watch")
            for worker in self._workers:
                tasks.start(worker.run(), name="worker")
            await self._reach_limit()
            self._restrict_workers(self._mix.features)
            await self._accept_dead_letters()
            for _ in range(_ROUNDS):
                for count in random.choices([1, 1, 3, 10], k=2):
                    await self._produce(random.randrange(self._mix.partitions), count)
                if self._mix.has("leader_loss") and random.random() < 0.3:
                    await self._depose(random.randrange(self._mix.partitions))
                if self._mix.has("altering") and random.random() < 0.4:
                    await self._alter()
                if self._mix.has("policies") and random.random() < 0.6:
                    await self._policy.change()
                # New records wake the leader, so only a pause reveals a missed wake-up.
                await asyncio.sleep(random.choice([0.02, 2.0, 4.0]))
            self._restrict_workers(())
            await cluster.until(self._is_drained, "drained queue", within_s=120)
            tasks.cancel()
        await self._check_outcomes()
        await cluster.until(lambda: check_replicas(cluster, self._groups), "replicas that agree")

    def _draw_worker(self, number: int, window: int) -> Worker:
        mix, random = self._mix, self._random
        kind = PullWorker if mix.has("pulls") and random.random() < 0.5 else StreamWorker
        worker = kind(self._cluster, mix, self._jobs, Random(random.random()), window)
        if number and mix.has("some_partitions"):
            worker.partitions = random.sample(worker.partitions, random.randint(1, mix.partitions))
        return worker

    def _restrict_workers(self, features: tuple[str, ...]) -> None:
        for worker in self._workers:
            worker.features = features

    async def _reach_limit(self) -> None:
        for count in [20] * 15 + [100] * 15:  # Fast workers need the larger batches.
            await asyncio.sleep(2.0)
            if self._reached.issuperset(self._mix.limits[:1]):
                return
            if "dead_letters" in self._reached:  # A paused queue may reach no further limit.
                await self._accept_dead_letters()
            self._restrict_workers(LIMITS[self._mix.limits[0]].needs)
            await self._produce(self._random.randrange(self._mix.partitions), count)
        raise AssertionError(f"the limit on {self._mix.limits[0]} was not reached")

    async def _accept_dead_letters(self) -> None:
        """Creates their topic. Until then they pile up."""
        if not self._has_dead_letter_topic:
            self._has_dead_letter_topic = True
            await self._cluster.create_topic("default/dead", partitions=1)

    async def _produce(self, partition: int, count: int) -> None:
        mix, now_ms = self._mix, self._cluster.clock.wall_ms()
        records = [mix.draw_record(self._random) for _ in range(count)]
        self._jobs[partition] += [
            Job(
                key=record.key if mix.has("key_order") else b"",
                is_wanted=mix.wants(record),
                due_at_ms=now_ms + record.delay_ms if record.delay_ms else 0,
                expires_at_ms=now_ms + (record.ttl_ms or math.inf),
                group=named_group(record),
                sent_at_ms=now_ms,
            )
            for record in records
        ]
        self._policy.mark_jobs()
        request = pb.ProduceRequest(topic="t", partition=partition, batch=batch_of(records))
        node_id = leading_node(self._cluster, partition).node_id
        await ask(self._cluster, node_id, methods.PRODUCE, request)

    async def _alter(self) -> None:
        changes: dict[str, Any] = {
            "leased_records_max": self._random.choice([2, 1_000]),
            "single_active_consumer": self._random.random() < 0.3,
        }
        config = admin.SubscriptionConfig(**changes)
        request = admin.AlterSubscriptionRequest(
            topic="t", name="q", config=config, allow_data_loss=True
        )
        request.update_mask.paths.extend(changes)
        node_id = leading_node(self._cluster).node_id
        await ask(self._cluster, node_id, methods.ALTER_SUBSCRIPTION, request)
        self._settings.update(changes)

    async def _depose(self, partition: int) -> None:
        await self._cluster.until(self._queues, "leaders")
        if self._random.random() < 0.5:
            await transfer_leadership(self._cluster, partition)
        else:
            node = leading_node(self._cluster, partition)
            await node.crash()
            await asyncio.sleep(self._random.choice([0.5, 4.0]))
            node.start()
        await self._cluster.until(self._queues, "leaders")

    def _queues(self) -> list[Queue]:
        """Returns the queue of each partition's leader, or nothing during an election."""
        leaders = filter(None, map(self._cluster.leader, self._groups))
        queues = [queue for local in leaders for queue in local.store.machine.queues]
        return queues if len(queues) == len(self._groups) else []

    async def _watch(self) -> None:
        liveness = LivenessCheck(self._jobs, self._settings, self._workers)
        while True:
            await asyncio.sleep(0.1)
            if not (queues := self._queues()):
                liveness.reset()
                self._policy.reset()
                continue
            for queue, jobs in zip(queues, self._jobs, strict=True):
                check(queue, None)
                check_key_order(queue, jobs)
                check_groups(queue, jobs)
            liveness.sample(queues, self._cluster.clock.wall_ms())
            if not self._mix.limits:  # A full table postpones the enforcement.
                self._policy.sample(queues, self._cluster.clock.wall_ms())

    def _is_drained(self) -> bool:
        return [queue.done_below for queue in self._queues()] == list(map(len, self._jobs))

    async def _check_outcomes(self) -> None:
        """Checks that each wanted record was acknowledged, dead-lettered once or has expired."""
        dead, now_ms = await self._dead_letters(), self._cluster.clock.wall_ms()
        assert len(dead) == len(set(dead)), f"repeated dead letters in {dead}"
        for partition, jobs in enumerate(self._jobs):
            for offset, job in enumerate(jobs):
                is_handled = job.was_acknowledged or (partition, offset) in dead
                expires_at_ms = min(job.expires_at_ms, job.may_expire_at_ms)
                if expires_at_ms > now_ms or self._settings["dead_letter_expired"]:
                    assert is_handled == job.is_wanted, f"{job} at {partition}:{offset}"

    async def _dead_letters(self) -> list[tuple[int, int]]:
        count = sum(queue.next_dead_letter - 1 for queue in self._queues())
        channel = self._cluster.clients.channel(leading_node(self._cluster).client_endpoint)
        request = pb.ReadRequest(topic="dead", partitions=[at(0, offset=0, until_offset=count)])
        origins = []
        async with asyncio.timeout(30):
            async for response in channel.server_stream(methods.READ, request):
                for record in response.delivery.batch.records.records:
                    found = {one.name.rpartition("-")[2]: one.value for one in record.headers}
                    partition, offset = map(int.from_bytes, (found["partition"], found["offset"]))
                    origins.append((partition, offset))
        return origins
