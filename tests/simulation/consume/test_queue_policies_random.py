"""Settings of queues in combination, drawn by a seed, while consumers fail and operators interfere:
every record is leased once at a time and comes to its end, and nobody has to do anything for it."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random
from typing import Any

import pytest

from cluster.tasks import TaskGroup
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.errors import QuorumqError
from quorumq.records import encoded_header
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.invariants import check
from tests.simulation.consume.record_harness import create_newest, store_each
from tests.simulation.consuming_harness import SimConsumer, settlement
from tests.simulation.queue_workers import check_replicas
from tests.simulation.reading_harness import group_of, leading_node, transfer_leadership, with_topic

_ACTIONS: list[dict[str, Any]] = [
    {},
    {},
    {"retry": pb.Retry()},
    {"retry": pb.Retry(delay_ms=5_000)},
    {"release": pb.Release()},
    {"dead_letter": pb.DeadLetter()},
    {"extend": pb.Extend(lease_ms=1_000)},
]
_OPERATIONS = ("seek", "purge", "cancel", "trim", "kick", "release", "alter", "transfer", "crash")


def settings(random: Random) -> dict[str, Any]:
    """Those that may be altered."""
    return {
        "retry_delay_ms": random.choice([0, 100, 3_000]),
        "retry_delay_ms_max": 5_000,
        "lease_ms": random.choice([0, 1_000, 3_000]),
        "failed_attempts_max": random.choice([0, 1, 4]),
        "leased_records_max": random.choice([1, 5, 100_000]),
        "single_active_consumer": random.random() < 0.25,
        "filter": random.choice(["", 'key != "a"']),
        "dead_letter_expired": random.random() < 0.5,
    }


def drawn_record(random: Random) -> dict[str, Any]:
    fields = {
        "priority": random.randrange(10),
        "delay_ms": random.randrange(30_000),
        "ttl_ms": random.randrange(100, 30_000),
        "key": random.choice([b"a", b"b", b"c", b"d"]),
    }
    kept = {name: value for name, value in fields.items() if random.random() < 0.4}
    return {**kept, "headers": [encoded_header(("tenant", random.choice("xyz")))]}


class Worker:
    """`is_calm`: acknowledges all that it has and gets."""

    def __init__(self, cluster: SimCluster, random: Random) -> None:
        self.cluster = cluster
        self.random = random
        self.is_calm = False

    async def work(self) -> None:
        while True:
            with contextlib.suppress(CallFailed):
                up = [node.node_id for node in self.cluster.nodes.values() if node.is_up]
                await self._consume(self.random.choice(up))
            await asyncio.sleep(0.2)

    async def _consume(self, node_id: int) -> None:
        random, loop = self.random, asyncio.get_running_loop()
        opened = {"window_records": random.choice([1, 20]), "priority": random.choice([0, 5])}
        until = loop.time() + random.uniform(1, 20)
        async with SimConsumer(
            self.cluster, node_id, session_timeout_ms=5_000, **opened
        ) as consumer:
            seen, settle_id, was_calm = 0, 0, False
            while consumer.error is None and (self.is_calm or loop.time() < until):
                await asyncio.sleep(random.choice([0.01, 0.1]))
                if self.is_calm and not was_calm:
                    seen, was_calm = 0, True  # also what it has done nothing with
                said = [self._settlement(one) for one in consumer.received[seen:]]
                seen = len(consumer.received)
                if said:
                    settle_id += 1
                    await consumer.say(settle=pb.Settle(settle_id=settle_id, settlements=said))

    def _settlement(self, delivery: pb.Delivery) -> pb.Settlement:
        """Of its first record, or of all."""
        if self.is_calm:
            return settlement(delivery)
        first = delivery.ranges[0].first
        ranges = self.random.choice([[], [(first, first)]])
        return settlement(delivery, ranges, **self.random.choice(_ACTIONS))


async def operate(cluster: SimCluster, random: Random, what: str) -> None:
    local, name = cluster.leader(group_of(cluster)), {"topic": "t", "subscription": "q"}
    offset = random.randrange(local.store.machine.next_offset + 1) if local is not None else 0
    if what == "seek":
        start = pb.StartPosition(offset=offset)
        await ask(
            cluster, 1, methods.SEEK, admin.SeekRequest(**name, start=start, allow_data_loss=True)
        )
    elif what == "purge":
        await ask(cluster, 1, methods.PURGE, admin.PurgeRequest(**name))
    elif what == "cancel":
        cancel = admin.CancelRecordsRequest(**name)
        cancel.records.add(partition=0, offset=offset)
        await ask(cluster, 1, methods.CANCEL_RECORDS, cancel)
    elif what == "trim":
        trim = admin.DeleteRecordsRequest(topic="t")
        trim.before.add(partition=0, offset=offset // 2)
        await ask(cluster, 1, methods.DELETE_RECORDS, trim)
    elif what in ("kick", "release"):
        listed = await ask(cluster, 1, methods.LIST_SESSIONS, admin.ListSessionsRequest(**name))
        for session in listed.sessions[:1]:
            one = {**name, "session_id": session.session_id}
            if what == "kick":
                await ask(cluster, 1, methods.KICK_SESSION, admin.KickSessionRequest(**one))
            else:
                await ask(cluster, 1, methods.RELEASE_LEASES, admin.ReleaseLeasesRequest(**one))
    elif what == "alter":
        config = settings(random)
        alter = admin.AlterSubscriptionRequest(
            topic="t", name="q", config=admin.SubscriptionConfig(**config), allow_data_loss=True
        )
        alter.update_mask.paths.extend(config)
        await ask(cluster, 1, methods.ALTER_SUBSCRIPTION, alter)
    elif what == "transfer" and local is not None:
        await transfer_leadership(cluster)
    elif what == "crash":
        node = leading_node(cluster)
        await node.crash()
        await asyncio.sleep(1.0)
        node.start()


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(4))
def test_every_record_comes_to_its_end(seed: int) -> None:
    random = Random(seed)
    config, keys = settings(random), list[bytes | None]()
    config["ordered_by_key"] = by_key = seed % 2 == 0
    config["tenant_header"] = "" if by_key else "tenant"
    operations = random.sample(_OPERATIONS, 3)

    async def scenario(cluster: SimCluster) -> None:
        await cluster.create_topic("default/dead", partitions=1)
        await create_newest(cluster, dead_letter_topic="dead", **config)
        group_id = group_of(cluster)
        workers = [Worker(cluster, Random(random.random())) for _ in range(3)]

        def is_done() -> bool:
            local = cluster.leader(group_id)
            if local is None:
                return False
            (queue,) = local.store.machine.queues
            check(queue, keys if by_key else None)
            return queue.settled.floor == len(keys) and not queue.row_count

        async with TaskGroup("policies") as tasks:
            for worker in workers:
                tasks.start(worker.work(), name="worker")
            for _ in range(10):
                for size in (1, 5, 20):
                    records = [drawn_record(random) for _ in range(size)]
                    keys.extend(one.get("key") for one in records)
                    await store_each(cluster, *records)
                with contextlib.suppress(QuorumqError):  # there may be no leader just now
                    await operate(cluster, random, random.choice(operations))
                for _ in range(random.choice([1, 50])):
                    await asyncio.sleep(0.02)
                    is_done()
            for worker in workers:
                worker.is_calm = True
            await cluster.until(is_done, "end of all records", within_s=100)
            tasks.cancel()
        await cluster.until(lambda: check_replicas(cluster, (group_id,)), "replicas that agree")

    with_topic.run(scenario, seed=seed)
