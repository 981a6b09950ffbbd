"""noisy-neighbour: one client's produce latency alone, and beside a client that offers ten times
its byte quota. Both kinds of neighbour in bench/neighbour.py are measured. The three conditions
take turns and share `seconds`, and `scale` reduces the quota."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from time import perf_counter
from typing import Any

from bench.access import create_user
from bench.load import Sample, SteadyLoad, latencies_of
from bench.neighbour import BATCH_BYTES, NeighbourPlan, NeighbourTraffic, neighbour
from bench.setup import Result, Setup
from quorumq import Client

TOPIC, NEIGHBOUR = "bench-quiet", "bench-noisy"
PARTITIONS = 6
RECORD_BYTES = 100
RECORDS_PER_S = 200
QUOTA_BYTES_PER_S = 1 << 20  # for each node
EXCESS = 10
ROUNDS = 3
MODES = ("stream", "unary")


async def run(setup: Setup) -> Result:
    turn_s = setup.seconds / ROUNDS / (1 + len(MODES))
    quota = round(QUOTA_BYTES_PER_S * setup.scale)
    turns: dict[str, list[tuple[float, float]]] = defaultdict(list)
    traffic = {mode: NeighbourTraffic() for mode in MODES}
    async with setup.client() as client:
        plan = await _prepare(setup, client, quota)
        async with client.producer(TOPIC, linger_ms=0) as producer:
            load = SteadyLoad(
                producer,
                partitions=PARTITIONS,
                interval_s=1 / RECORDS_PER_S,
                record_bytes=RECORD_BYTES,
            )
            async with load.running():
                for _ in range(ROUNDS):
                    await asyncio.sleep(setup.warmup_s)
                    turns["alone"].append(await _turn(turn_s))
                    for mode in MODES:
                        async with neighbour(replace(plan, mode=mode)) as so_far:
                            await asyncio.sleep(setup.warmup_s)  # This uses up the allowed burst.
                            before = await so_far()
                            turns[mode].append(await _turn(turn_s))
                            after = await so_far()
                        traffic[mode].offered_bytes += after.offered_bytes - before.offered_bytes
                        traffic[mode].stored_bytes += after.stored_bytes - before.stored_bytes
    figures = _latency_figures(load.samples, turns)
    for mode, sent in traffic.items():
        allowed_bytes = plan.bytes_per_s / EXCESS * sum(end - start for start, end in turns[mode])
        figures[f"{mode}_offered_quotas"] = round(sent.offered_bytes / allowed_bytes, 2)
        figures[f"{mode}_stored_quotas"] = round(sent.stored_bytes / allowed_bytes, 2)
    config = {
        "partitions": PARTITIONS,
        "replication_factor": setup.replication_factor,
        "record_bytes": RECORD_BYTES,
        "records_per_s": RECORDS_PER_S,
        "quota_bytes_per_s": quota,
        "neighbour_batch_bytes": BATCH_BYTES,
    }
    return Result(setup.seconds, figures, config, load.failures)


async def _prepare(setup: Setup, client: Client, quota: int) -> NeighbourPlan:
    """Creates both topics, and the neighbour's user with its quota."""
    for topic in (TOPIC, NEIGHBOUR):
        await client.admin.create_topic(
            topic, partitions=PARTITIONS, replication_factor=setup.replication_factor
        )
    root, servers = setup.cluster.root_access, setup.cluster.servers
    access = await create_user(root, servers, NEIGHBOUR, ["produce"], NEIGHBOUR)
    async with setup.administrator() as administrator:
        await administrator.security.set_quota(principal=NEIGHBOUR, produce_bytes_per_s=quota)
    metadata = await client.admin.metadata(NEIGHBOUR)
    leaders = [partition.leader.client_endpoint for partition in metadata.topics[0].partitions]
    offered = EXCESS * quota * len(set(leaders))
    return NeighbourPlan("", NEIGHBOUR, leaders, offered, access.ca_file, access.token)


async def _turn(seconds: float) -> tuple[float, float]:
    began = perf_counter()
    await asyncio.sleep(seconds)
    return began, perf_counter()


def _latency_figures(
    samples: list[Sample], turns: dict[str, list[tuple[float, float]]]
) -> dict[str, Any]:
    figures = {}
    for name, spans in turns.items():
        within = (one for one in samples if any(a <= one.intended < b for a, b in spans))
        for figure, value in latencies_of(within).figures().items():
            figures[f"{name}_{figure}"] = value
    for mode in MODES:
        figures[f"{mode}_ratio"] = round(figures[f"{mode}_p99_ms"] / figures["alone_p99_ms"], 2)
    return figures
