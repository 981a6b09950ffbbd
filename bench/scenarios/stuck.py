"""stuck: a consumer holds the first record of a partition for good, and another one gets 1 GB done
behind it. The topic keeps only what is not consumed. Measured are how fast that goes, what is left
on the disk of a node, and how long a node takes to start again."""

from __future__ import annotations

import asyncio
from time import perf_counter

from bench.consuming import SUBSCRIPTION, acknowledge, compared, taken_per_s
from bench.filling import fill
from bench.scenarios.produce import produce_per_s
from bench.scenarios.restart import restart_node
from bench.setup import Result, Setup
from bench.usage import disk_bytes

TOPIC = "bench-stuck"
RECORDS = 5_000_000
RECORD_BYTES = 200
WINDOW_RECORDS = 20_000
_DONE_WITHIN_S = 600.0
_DISK_WITHIN_S = 60.0  # trimming and compacting take their time
_DISK_MB = 256


async def run(setup: Setup) -> Result:
    records = round(RECORDS * setup.scale)
    async with setup.client() as client:
        reference = await produce_per_s(setup, client)
        await client.admin.delete_topic("bench-produce")  # its disk is not meant
        await client.admin.create_topic(
            TOPIC,
            partitions=1,
            replication_factor=setup.replication_factor,
            retention_consumed=True,
        )
        await client.admin.create_subscription(TOPIC, SUBSCRIPTION, kind="queue", start="earliest")
        await fill(
            client, TOPIC, records=records, record_bytes=RECORD_BYTES, batch_bytes_max=256 << 10
        )
        async with client.consumer(TOPIC, SUBSCRIPTION, window_records=1) as holder:
            await anext(holder)
            async with (
                client.consumer(TOPIC, SUBSCRIPTION, window_records=WINDOW_RECORDS) as consumer,
                setup.measured() as usage,
            ):
                per_s, seconds = await taken_per_s(
                    acknowledge, consumer, records=records - 1, seconds=_DONE_WITHIN_S
                )
            disk = await _disk_mb(setup)
            topic = (await client.admin.metadata(TOPIC)).topics[0]
            restart_s = await restart_node(setup, topic.partitions[0].leader.node_id)
    return Result(
        seconds,
        {**compared(per_s, reference), **disk, "restart_ms": round(restart_s * 1000), **usage},
        {
            "records": records,
            "record_bytes": RECORD_BYTES,
            "partitions": 1,
            "replication_factor": setup.replication_factor,
            "window_records": WINDOW_RECORDS,
        },
    )


async def _disk_mb(setup: Setup) -> dict[str, float]:
    """Of the node that needs most, once that is little or the time is over."""
    deadline = perf_counter() + _DISK_WITHIN_S
    while folders := setup.cluster.data_dirs.values():
        used_mb = await asyncio.to_thread(_largest_mb, list(folders))
        if used_mb <= _DISK_MB or perf_counter() > deadline:
            return {"disk_mb": round(used_mb, 1)}
        await asyncio.sleep(1)
    return {}


def _largest_mb(folders: list[str]) -> float:
    return max(map(disk_bytes, folders)) / 1e6
