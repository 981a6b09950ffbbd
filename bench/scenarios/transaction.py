"""transaction: one native transaction at a time, each with one 100 B record, back to back.

`ratio` compares its median with that of a plain produce to the same partition just before. The
`two_partitions_*` figures are those of a transaction with one record for each of two partitions.
"""

from __future__ import annotations

import os
from time import perf_counter

from bench.latencies import back_to_back
from bench.setup import Result, Setup

TOPIC = "bench-transaction"


async def run(setup: Setup) -> Result:
    body = os.urandom(100)
    async with setup.client() as client:

        async def commit(partitions: int) -> None:
            async with client.transaction() as tx:
                for partition in range(partitions):
                    tx.send(TOPIC, body, partition=partition)

        await client.admin.create_topic(
            TOPIC, partitions=2, replication_factor=setup.replication_factor
        )
        await commit(2)  # The first transaction of a cluster creates the coordinators.
        await back_to_back(lambda: commit(1), setup.warmup_s)
        async with client.producer(TOPIC, linger_ms=0) as producer:
            plain = await back_to_back(
                lambda: producer.send_and_wait(body, partition=0), setup.reference_s
            )
        wide = await back_to_back(lambda: commit(2), setup.reference_s)
        async with setup.measured() as usage:
            began = perf_counter()
            latencies = await back_to_back(lambda: commit(1), setup.seconds)
            seconds = perf_counter() - began
    figures, produce_ms = latencies.figures(), plain.figures()["p50_ms"]
    return Result(
        seconds,
        {
            "records_per_s": round(len(latencies) / seconds),
            **figures,
            "produce_p50_ms": produce_ms,
            "ratio": round(figures["p50_ms"] / produce_ms, 2),
            "two_partitions_p50_ms": wide.figures()["p50_ms"],
            **usage,
        },
        {"replication_factor": setup.replication_factor, "record_bytes": len(body)},
    )
