"""soak: a week of light traffic in five minutes, to find what grows while a cluster ages.

The run consists of ten equal tenths of `--seconds` each. A round of bench/soak_traffic.py stands
for an hour. Each tenth begins with the restart of a node, but the first node of several is never
restarted, so that a leak has the whole run to show. The last tenth is compared with the second;
the first is the warm-up. Clocks are not accelerated. Instead, the scenario's settings in
bench/targets.py shorten the retention interval and shrink the buffers that take days to fill.
"""

from __future__ import annotations

from collections import defaultdict
from statistics import fmean
from time import perf_counter, process_time
from typing import Any

from bench.cluster import ClusterFailed, MeasuredCluster
from bench.health import whole
from bench.setup import Result, Setup
from bench.soak_traffic import EVENTS, RECORD_BYTES, SoakTraffic
from bench.usage import cpu_s, disk_bytes, open_descriptors, rss_bytes
from quorumq import Client

TENTHS = 10
ROUNDS_PER_TENTH = 17
_GAUGES = {"rss_mb": "rss_growth", "descriptors": "descriptors_growth", "disk_mb": "disk_growth"}


async def run(setup: Setup) -> Result:
    if not setup.cluster.pids:
        raise ClusterFailed("the processes of an external cluster cannot be measured or restarted")
    rounds = max(1, round(ROUNDS_PER_TENTH * setup.scale))
    kills = min(setup.kills or TENTHS, TENTHS)
    node_ids = sorted(setup.cluster.pids)
    restarted = node_ids[1:] or node_ids
    tenths, began = [], perf_counter()
    async with setup.client() as client:
        traffic = SoakTraffic(client, setup.replication_factor)
        async with traffic.opened(), setup.profiled(node_ids[0]):
            for number in range(TENTHS):
                if number < kills:
                    await _restart(setup.cluster, client, restarted[number % len(restarted)])
                tenths.append(await _measure_tenth(setup, traffic, rounds))
    return Result(
        perf_counter() - began,
        {
            **_growth(tenths[1], tenths[-1]),
            "records": traffic.records,
            "tenths": {name: [tenth[name] for tenth in tenths] for name in tenths[0]},
        },
        {
            "rounds": rounds * TENTHS,
            "kills": kills,
            "record_bytes": RECORD_BYTES,
            "replication_factor": setup.replication_factor,
        },
    )


async def _restart(cluster: MeasuredCluster, client: Client, node_id: int) -> None:
    await cluster.kill(node_id)
    await cluster.start(node_id)
    await cluster.ready(node_id)
    await whole(client, EVENTS)


async def _measure_tenth(setup: Setup, traffic: SoakTraffic, rounds: int) -> dict[str, Any]:
    """Returns the CPU time per record, and for each gauge a list of every node's mean."""
    pids, folders = setup.cluster.pids, setup.cluster.data_dirs
    samples: dict[tuple[str, int], list[float]] = defaultdict(list)
    records, nodes_s, client_s = traffic.records, sum(map(cpu_s, pids.values())), process_time()
    for _ in range(rounds):
        async with setup.client() as visitor:
            await traffic.round(visitor, setup.seconds / ROUNDS_PER_TENTH)
        for node_id, pid in pids.items():
            if not (resident := rss_bytes(pid)):
                raise ClusterFailed(f"node {node_id} has exited")
            samples["rss_mb", node_id].append(resident / 1e6)
            samples["descriptors", node_id].append(open_descriptors(pid))
            samples["disk_mb", node_id].append(disk_bytes(folders[node_id]) / 1e6)
    records = traffic.records - records
    return {
        "cpu_ms_per_record": round(1e3 * (sum(map(cpu_s, pids.values())) - nodes_s) / records, 4),
        # The client's work is constant, so this shows how much the machine's speed varied.
        "client_cpu_ms_per_record": round(1e3 * (process_time() - client_s) / records, 4),
        **{name: [round(fmean(samples[name, node]), 1) for node in pids] for name in _GAUGES},
    }


def _growth(early: dict[str, Any], late: dict[str, Any]) -> dict[str, float]:
    """Compares CPU time for the whole cluster, as leaders move, and gauges for the worst node."""
    growth = {
        f"{name}_growth": late[f"{name}_ms_per_record"] / early[f"{name}_ms_per_record"]
        for name in ("cpu", "client_cpu")
    }
    for gauge, figure in _GAUGES.items():
        growth[figure] = max(new / old for old, new in zip(early[gauge], late[gauge], strict=True))
    return {figure: round(ratio, 3) for figure, ratio in growth.items()}
