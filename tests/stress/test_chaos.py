"""Random faults on a real three-process cluster under load: nothing lost, repeated or reordered."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterable, Iterator
from random import Random

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.stress.chaos import FAULTS, PARTITIONS, Fault, Traffic

SECONDS = int(os.environ.get("QUORUMQ_STRESS_SECONDS", "90"))
SEED = int(os.environ.get("QUORUMQ_STRESS_SEED", "1"))


@pytest.mark.exhaustive
async def test_each_fault_loses_repeats_and_reorders_nothing() -> None:
    random = Random(SEED)
    faults = list(dict.fromkeys(FAULTS))
    random.shuffle(faults)
    await run_faults(faults, random, pause_s=0.15, interval_s_max=1.0)


@pytest.mark.exhaustive
@pytest.mark.timeout(SECONDS + 300)
async def test_random_faults_under_heavy_load_lose_repeat_and_reorder_nothing() -> None:
    random, end = Random(SEED), time.monotonic() + SECONDS

    def faults() -> Iterator[Fault]:
        while time.monotonic() < end:
            yield random.choice(FAULTS)

    await run_faults(faults(), random, pause_s=0.01, interval_s_max=3.0)


async def run_faults(
    faults: Iterable[Fault], random: Random, *, pause_s: float, interval_s_max: float
) -> None:
    async with (
        LocalCluster() as cluster,
        await connect(cluster.servers) as client,
        await connect(cluster.servers) as other,
    ):
        await client.admin.create_topic("chaos", partitions=PARTITIONS)
        traffic = Traffic(client, other, "chaos", pause_s=pause_s)
        for fault in faults:
            await asyncio.sleep(random.uniform(0.5, interval_s_max))
            node_id = random.choice(sorted(cluster.nodes))
            print(f"seed {SEED}: {fault.__name__} {node_id}, {len(traffic.history.acked)} acked")
            await fault(cluster, node_id, random)
        await traffic.finish(within_s=120.0)
    traffic.history.check()
