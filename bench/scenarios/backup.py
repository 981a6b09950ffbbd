"""backup: `quorumq backup create` copies 5 GB to a folder at its default rate, beside the producer
of the `produce` scenario. That producer is also measured before and after the backup."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
from time import perf_counter
from typing import Any

from bench.cluster import ClusterFailed, MeasuredCluster
from bench.filling import fill
from bench.scenarios.produce import PARTITIONS, RECORD_BYTES, SENDS_A_TURN, opened
from bench.setup import Result, Setup, metered
from quorumq import Producer

STORED_BYTES = 5_000_000_000
STORED_RECORD_BYTES = 1_000
# Without a limit, the producer would store another 5 GB on each node during the backup.
PRODUCED_BYTES_KEPT = 32 << 20  # per partition


async def run(setup: Setup) -> Result:
    records = round(STORED_BYTES * setup.scale / STORED_RECORD_BYTES)
    async with setup.client() as client:
        await client.admin.create_topic(
            "bench-stored", partitions=PARTITIONS, replication_factor=setup.replication_factor
        )
        await fill(
            client,
            "bench-stored",
            records=records,
            record_bytes=STORED_RECORD_BYTES,
            batch_bytes_max=256 << 10,
        )
        async with opened(setup, client, "bench-produce") as producer:
            await client.admin.alter_topic(
                "bench-produce", retention_bytes=PRODUCED_BYTES_KEPT, allow_data_loss=True
            )
            await _produce_for(producer, setup.warmup_s)
            async with metered(setup.cluster) as alone:
                before_per_s = await _produce_for(producer, setup.seconds / 2)
            with tempfile.TemporaryDirectory(prefix="quorumq-backup-") as folder:
                async with setup.measured() as usage, asyncio.TaskGroup() as tasks:
                    began = perf_counter()
                    backup = tasks.create_task(
                        run_command(setup.cluster, "backup", "create", folder, "--allow-clear-text")
                    )
                    during_per_s = await _produce_until(producer, backup)
                    seconds = perf_counter() - began
            after_per_s = await _produce_for(producer, setup.seconds / 2)
    alone_per_s = (before_per_s + after_per_s) / 2
    written_mb = backup.result()["written_bytes"] / 1e6
    return Result(
        seconds,
        {
            "produce_share": round(during_per_s / alone_per_s, 3),
            "produce_per_s": round(during_per_s),
            "produce_alone_per_s": round(alone_per_s),
            "backup_mb_per_s": round(written_mb / seconds, 1),
            **_added_memory(alone, usage),
            **usage,
        },
        {
            "written_mb": round(written_mb),
            "partitions": 2 * PARTITIONS,
            "replication_factor": setup.replication_factor,
        },
    )


def _added_memory(alone: dict[str, Any], during: dict[str, Any]) -> dict[str, float]:
    """Returns the largest growth of a node's peak. The smallest reported value is 0.1."""
    growth = [
        process["rss_mb"] - alone["processes"][name]["rss_mb"]
        for name, process in during["processes"].items()
        if name.startswith("node")
    ]
    return {"added_rss_mb": round(max(0.1, *growth), 1)} if growth else {}


async def run_command(cluster: MeasuredCluster, *arguments: str) -> dict[str, Any]:
    """Runs `quorumq` and returns its output. Raises ClusterFailed."""
    access, environment = cluster.root_access, dict(os.environ)
    if access.token:
        environment |= {"QUORUMQ_CA_FILE": access.ca_file, "QUORUMQ_TOKEN": access.token}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "node", "--server", cluster.servers, "-o", "json"),
        *arguments,
        env=environment,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise ClusterFailed(f"{' '.join(arguments[:2])} failed: {errors.decode()[-1000:]}")
    summary: dict[str, Any] = json.loads(output)
    return summary


async def _produce_for(producer: Producer, seconds: float) -> float:
    async with asyncio.TaskGroup() as tasks:
        return await _produce_until(producer, tasks.create_task(asyncio.sleep(seconds)))


async def _produce_until(producer: Producer, end: asyncio.Task[Any]) -> float:
    """Returns the records per second that were acknowledged."""
    body, began, count = os.urandom(RECORD_BYTES), perf_counter(), 0
    while not end.done():
        for _ in range(SENDS_A_TURN):
            producer.send(body)
        count += SENDS_A_TURN
        await producer.ready()
    await producer.flush()
    return count / (perf_counter() - began)
